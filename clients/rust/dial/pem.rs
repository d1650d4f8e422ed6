//! Reads certificates and private keys in PEM format.

use std::path::{Path, PathBuf};
use std::{env, fs, io};

use queen_wire::text::{decode, without_bom};
use rustls::pki_types::pem::{Error, PemObject};
use rustls::pki_types::{CertificateDer, PrivateKeyDer};

/// Returns the sections of type `T`. Any line may begin with a byte order mark, because a chain is
/// often made by concatenating files.
pub fn sections<T: PemObject>(text: &[u8]) -> Vec<Result<T, Error>> {
    let lines = text.split_inclusive(|&byte| byte == b'\n');
    let text = Vec::from_iter(lines.map(without_bom)).concat();
    T::pem_slice_iter(&text).collect()
}

/// Returns the certificates of a file, which are at least one.
///
/// # Errors
/// The file is unreadable or malformed, or has no certificate.
pub fn read_certificates(path: &Path) -> io::Result<Vec<CertificateDer<'static>>> {
    let text = fs::read(path)?;
    let certificates = sections(&text);
    if certificates.is_empty() {
        return Err(nothing_found("certificate", &text));
    }
    certificates.into_iter().map(|section| section.map_err(io::Error::other)).collect()
}

/// Returns the first private key of a file.
///
/// # Errors
/// The file is unreadable or malformed, or has no key.
pub fn read_private_key(path: &Path) -> io::Result<PrivateKeyDer<'static>> {
    let text = fs::read(path)?;
    let key = sections(&text).into_iter().next();
    key.ok_or_else(|| nothing_found("unencrypted private key", &text))?.map_err(io::Error::other)
}

/// The encoding matters only now, because the comments between sections may have any.
fn nothing_found(item: &str, text: &[u8]) -> io::Error {
    match decode(text) {
        Ok(_) => io::Error::other(format!("no {item} found")),
        Err(error) => io::Error::new(
            error.kind(),
            "not PEM text in UTF-8; convert it, for example from UTF-16 or DER",
        ),
    }
}

/// Returns the system's trusted certificates, or those of `SSL_CERT_FILE` and `SSL_CERT_DIR`.
///
/// # Errors
/// There are none, or `SSL_CERT_FILE` has the wrong encoding.
pub fn system_certificates() -> Result<Vec<CertificateDer<'static>>, String> {
    let mut certificates = rustls_native_certs::load_native_certs().certs;
    // That function skips a certificate that follows a byte order mark.
    let texts = named_files().into_iter().flat_map(fs::read);
    for certificate in texts.flat_map(|text| sections(&text)).flatten() {
        if !certificates.contains(&certificate) {
            certificates.push(certificate);
        }
    }
    if let Some(path) = env::var_os("SSL_CERT_FILE").filter(|path| !path.is_empty())
        && let Err(error) = read_certificates(path.as_ref())
        && (certificates.is_empty() || error.kind() == io::ErrorKind::InvalidData)
    {
        return Err(format!("cannot load SSL_CERT_FILE ({}): {error}", path.display()));
    }
    if certificates.is_empty() {
        let remedy = "install the package ca-certificates, or set SSL_CERT_FILE";
        return Err(format!("no trusted certificates; {remedy}"));
    }
    Ok(certificates)
}

/// `SSL_CERT_FILE`, and the files in the directories of `SSL_CERT_DIR`.
fn named_files() -> Vec<PathBuf> {
    let directories = env::var_os("SSL_CERT_DIR").unwrap_or_default();
    let entries = env::split_paths(&directories).flat_map(fs::read_dir).flatten().flatten();
    let files = entries.map(|entry| entry.path()).filter(|path| path.is_file());
    files.chain(env::var_os("SSL_CERT_FILE").map(PathBuf::from)).collect()
}

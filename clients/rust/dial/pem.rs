//! Reads certificates and private keys in PEM format.

use std::path::{Path, PathBuf};
use std::{env, fs};

use queen_wire::text::without_bom;
use rustls::pki_types::pem::{Error, PemObject};
use rustls::pki_types::{CertificateDer, PrivateKeyDer};

/// Returns the sections of type `T`. Any line may begin with a byte order mark, because a chain is
/// often made by concatenating files.
pub fn sections<T: PemObject>(text: &[u8]) -> Vec<Result<T, Error>> {
    let lines = text.split_inclusive(|&byte| byte == b'\n');
    let text = Vec::from_iter(lines.map(without_bom)).concat();
    T::pem_slice_iter(&text).collect()
}

/// Returns the certificates of a file, which may be none.
///
/// # Errors
/// The file is unreadable or has a malformed section.
pub fn read_certificates(path: &Path) -> Result<Vec<CertificateDer<'static>>, Error> {
    sections(&fs::read(path).map_err(Error::Io)?).into_iter().collect()
}

/// Returns the first private key of a file.
///
/// # Errors
/// The file is unreadable or malformed, or has no key.
pub fn read_private_key(path: &Path) -> Result<PrivateKeyDer<'static>, Error> {
    let keys = sections(&fs::read(path).map_err(Error::Io)?);
    keys.into_iter().next().unwrap_or(Err(Error::NoItemsFound))
}

/// Returns the system's trusted certificates, or those of `SSL_CERT_FILE` and `SSL_CERT_DIR`.
pub fn system_certificates() -> Vec<CertificateDer<'static>> {
    let mut certificates = rustls_native_certs::load_native_certs().certs;
    // That function skips a certificate that follows a byte order mark.
    let texts = named_files().into_iter().flat_map(fs::read);
    for certificate in texts.flat_map(|text| sections(&text)).flatten() {
        if !certificates.contains(&certificate) {
            certificates.push(certificate);
        }
    }
    certificates
}

/// `SSL_CERT_FILE`, and the files in the directories of `SSL_CERT_DIR`.
fn named_files() -> Vec<PathBuf> {
    let directories = env::var_os("SSL_CERT_DIR").unwrap_or_default();
    let entries = env::split_paths(&directories).flat_map(fs::read_dir).flatten().flatten();
    let files = entries.map(|entry| entry.path()).filter(|path| path.is_file());
    files.chain(env::var_os("SSL_CERT_FILE").map(PathBuf::from)).collect()
}

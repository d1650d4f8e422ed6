//! TLS for PostgreSQL connections, following libpq's certificate and host name checks (PostgreSQL
//! manual, "SSL Support").

use std::path::{Path, PathBuf};
use std::sync::Arc;

use rustls::client::WebPkiServerVerifier;
use rustls::client::danger::ServerCertVerifier;
use rustls::crypto::CryptoProvider;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::{CertificateError, ClientConfig, Error, RootCertStore};
use tokio_postgres_rustls::MakeRustlsConnect;

use queen_types::tls::{AnyCertificate, CertificatePolicy, verifier};

/// libpq's `sslmode`, ordered from weakest to strictest.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum SslMode {
    Disable,
    Allow,
    Prefer,
    Require,
    VerifyCa,
    VerifyFull,
}

impl SslMode {
    /// The `sslmode` values, in the order of the variants.
    pub(crate) const NAMES: [&str; 6] =
        ["disable", "allow", "prefer", "require", "verify-ca", "verify-full"];

    pub(crate) fn parse(text: &str) -> Option<SslMode> {
        Some(match text {
            "disable" => SslMode::Disable,
            "allow" => SslMode::Allow,
            "prefer" => SslMode::Prefer,
            "require" => SslMode::Require,
            "verify-ca" => SslMode::VerifyCa,
            "verify-full" => SslMode::VerifyFull,
            _ => return None,
        })
    }
}

/// The source of trusted root certificates.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Roots {
    /// Encrypt without verifying the server.
    Unverified,
    File(PathBuf),
    System,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TlsOptions {
    pub mode: SslMode,
    pub(crate) roots: Roots,
    /// Paths of the client certificate and its private key.
    pub(crate) client_cert: Option<(PathBuf, PathBuf)>,
}

impl TlsOptions {
    /// Builds a connector. The files are read on every call, so certificates can be rotated without
    /// a restart.
    pub(crate) fn connector(&self) -> Result<MakeRustlsConnect, String> {
        let provider = queen_types::tls::provider();
        let verifier = match self.trusted()? {
            None => verifier(AnyCertificate),
            Some(trusted) => verifier(TrustedRoots {
                chain: chain_verifier(&trusted, &provider)?,
                trusted,
                verify_hostname: self.mode == SslMode::VerifyFull,
            }),
        };
        let builder = ClientConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()
            .map_err(|err| err.to_string())?
            .dangerous()
            .with_custom_certificate_verifier(verifier);
        let config = match &self.client_cert {
            None => builder.with_no_client_auth(),
            Some((certificate, key)) => {
                let read = PrivateKeyDer::from_pem_file(key);
                let private = read.map_err(|err| load_error(key, &err))?;
                builder
                    .with_client_auth_cert(certificates(certificate)?, private)
                    .map_err(|err| load_error(certificate, &err))?
            }
        };
        Ok(MakeRustlsConnect::new(config))
    }

    fn trusted(&self) -> Result<Option<Vec<CertificateDer<'static>>>, String> {
        match &self.roots {
            Roots::Unverified => Ok(None),
            Roots::File(path) => Ok(Some(certificates(path)?)),
            Roots::System => {
                let found = rustls_native_certs::load_native_certs();
                if found.certs.is_empty() {
                    let text = "the system trust store is empty (sslrootcert=system)";
                    return Err(text.to_owned());
                }
                Ok(Some(found.certs))
            }
        }
    }
}

fn load_error(path: &Path, err: &dyn std::fmt::Display) -> String {
    format!("cannot load {}: {err}", path.display())
}

fn certificates(path: &Path) -> Result<Vec<CertificateDer<'static>>, String> {
    let found: Result<Vec<_>, _> = CertificateDer::pem_file_iter(path)
        .and_then(Iterator::collect)
        .map_err(|err| load_error(path, &err));
    match found {
        Ok(found) if found.is_empty() => Err(load_error(path, &"no certificate found")),
        found => found,
    }
}

fn chain_verifier(
    trusted: &[CertificateDer<'static>],
    provider: &Arc<CryptoProvider>,
) -> Result<Arc<WebPkiServerVerifier>, String> {
    let mut roots = RootCertStore::empty();
    // Skip malformed certificates rather than rejecting the whole store.
    roots.add_parsable_certificates(trusted.iter().cloned());
    WebPkiServerVerifier::builder_with_provider(Arc::new(roots), Arc::clone(provider))
        .build()
        .map_err(|err| format!("invalid root certificates: {err}"))
}

/// Verifies the server certificate as strictly as `sslmode` requires.
#[derive(Debug)]
struct TrustedRoots {
    chain: Arc<WebPkiServerVerifier>,
    trusted: Vec<CertificateDer<'static>>,
    verify_hostname: bool,
}

impl TrustedRoots {
    /// Whether the server certificate is itself a trusted root and within its validity period.
    /// libpq accepts such self-signed certificates, but webpki rejects a CA certificate as a leaf.
    fn is_trusted_root(&self, certificate: &CertificateDer<'_>, err: &Error) -> bool {
        let is_outside_validity = matches!(
            err,
            Error::InvalidCertificate(
                CertificateError::Expired
                    | CertificateError::ExpiredContext { .. }
                    | CertificateError::NotValidYet
                    | CertificateError::NotValidYetContext { .. }
            )
        );
        !is_outside_validity && self.trusted.iter().any(|root| root == certificate)
    }
}

impl CertificatePolicy for TrustedRoots {
    fn check(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        server_name: &ServerName<'_>,
        now: UnixTime,
    ) -> Result<(), Error> {
        // webpki checks the chain before the name, so a name error implies a valid chain.
        let Err(err) =
            self.chain.verify_server_cert(end_entity, intermediates, server_name, &[], now)
        else {
            return Ok(());
        };
        let is_name_mismatch = matches!(
            err,
            Error::InvalidCertificate(
                CertificateError::NotValidForName | CertificateError::NotValidForNameContext { .. }
            )
        );
        match err {
            _ if is_name_mismatch && !self.verify_hostname => Ok(()),
            err if !is_name_mismatch && self.is_trusted_root(end_entity, &err) => {
                if self.verify_hostname {
                    let parsed = ParsedCertificate::try_from(end_entity)?;
                    rustls::client::verify_server_name(&parsed, server_name)?;
                }
                Ok(())
            }
            err => Err(err),
        }
    }
}

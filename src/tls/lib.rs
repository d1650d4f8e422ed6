//! TLS settings of the broker's listeners and of its outgoing connections.

use std::fmt::Display;
use std::io;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use arc_swap::ArcSwap;
use rustls::client::verify_server_cert_signed_by_trust_anchor;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::{
    CertificateError, ClientConfig, ClientConnection, Error, RootCertStore, ServerConfig,
    ServerConnection,
};

pub use queen_dial::pem;
use queen_dial::trust;
pub use trust::{
    CertificatePolicy, SUPPORTED_KEYS, TrustedCertificates, client_builder, provider, verifier,
};

/// Whether the certificate has X.509 version 1, which `openssl x509 -req` wrote by default before
/// OpenSSL 3.2.
pub fn is_version_1(certificate: &CertificateDer<'_>) -> bool {
    trust::parse_version_1(certificate).is_some()
}

/// Returns the first private key of a PEM file.
///
/// # Errors
/// The file is unreadable or malformed, or has no key of a supported type.
pub fn read_signing_key(path: &Path) -> io::Result<PrivateKeyDer<'static>> {
    let key = pem::read_private_key(path)?;
    match provider().key_provider.load_private_key(key.clone_key()) {
        Ok(_) => Ok(key),
        Err(_) => Err(io::Error::other(format!(
            "the key is malformed, or of an unsupported type such as P-521; use {SUPPORTED_KEYS}"
        ))),
    }
}

/// Paths of a PEM certificate chain, leaf first, and its private key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CertificateFiles {
    pub chain: PathBuf,
    pub key: PathBuf,
}

impl CertificateFiles {
    fn server_config(&self) -> Result<Arc<ServerConfig>, String> {
        let bad_chain = |problem: &dyn Display| {
            format!(
                "QUEEN_TLS_CERT ({}) must be a valid PEM certificate chain: {problem}",
                self.chain.display()
            )
        };
        let bad_key = |problem: &dyn Display| {
            format!(
                "QUEEN_TLS_KEY ({}) must be the certificate's unencrypted PEM key: {problem}",
                self.key.display()
            )
        };
        let chain = pem::read_certificates(&self.chain).map_err(|err| bad_chain(&err))?;
        let leaf = &chain[0];
        if is_version_1(leaf) {
            return Err(bad_chain(&"it has X.509 version 1; reissue it with a subjectAltName"));
        }
        check_validity_period(leaf).map_err(|err| bad_chain(&err))?;
        let key = read_signing_key(&self.key).map_err(|err| bad_key(&err))?;
        let mut config = ServerConfig::builder_with_provider(provider())
            .with_safe_default_protocol_versions()
            .and_then(|builder| builder.with_no_client_auth().with_single_cert(chain, key))
            .map_err(|err| bad_key(&err))?;
        config.alpn_protocols = vec![b"http/1.1".into(), b"http/1.0".into()];
        Ok(Arc::new(config))
    }
}

/// rustls checks the validity period before it looks for an issuer, so this needs no roots.
fn check_validity_period(certificate: &CertificateDer<'_>) -> Result<(), Error> {
    let parsed = ParsedCertificate::try_from(certificate)?;
    let roots = RootCertStore::empty();
    match verify_server_cert_signed_by_trust_anchor(&parsed, &roots, &[], UnixTime::now(), &[]) {
        Err(Error::InvalidCertificate(CertificateError::ExpiredContext { .. })) => {
            Err(CertificateError::Expired.into())
        }
        Err(Error::InvalidCertificate(CertificateError::NotValidYetContext { .. })) => {
            Err(CertificateError::NotValidYet.into())
        }
        _ => Ok(()),
    }
}

/// The certificate of the listeners, which can be replaced while they run.
#[derive(Debug)]
pub struct ServerTls {
    files: CertificateFiles,
    config: ArcSwap<ServerConfig>,
}

impl ServerTls {
    /// # Errors
    /// A file is unreadable or malformed, the certificate has expired or is not yet valid, or the
    /// key does not match it.
    pub fn load(files: CertificateFiles) -> Result<ServerTls, String> {
        Ok(ServerTls { config: files.server_config()?.into(), files })
    }

    /// Reads the files again, for new connections.
    ///
    /// # Errors
    /// As for [`Self::load`]. The previous certificate stays in use.
    pub fn reload(&self) -> Result<(), String> {
        self.files.server_config().map(|config| self.config.store(config))
    }

    /// Starts the session of a new connection.
    pub fn session(&self) -> io::Result<ServerConnection> {
        ServerConnection::new(self.config.load_full()).map_err(io::Error::other)
    }
}

/// A TLS 1.3 client session that accepts any certificate. The caller must authenticate the server
/// in another way, and include the session's channel binding in that proof.
pub fn unverified_session(server: IpAddr) -> io::Result<ClientConnection> {
    let config = ClientConfig::builder_with_provider(provider())
        .with_protocol_versions(&[&rustls::version::TLS13])
        .map_err(io::Error::other)?
        .dangerous()
        .with_custom_certificate_verifier(verifier(AnyCertificate))
        .with_no_client_auth();
    ClientConnection::new(Arc::new(config), server.into()).map_err(io::Error::other)
}

/// A policy that accepts every certificate.
#[derive(Debug)]
pub struct AnyCertificate;

impl CertificatePolicy for AnyCertificate {
    fn check(
        &self,
        _: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: UnixTime,
    ) -> Result<(), Error> {
        Ok(())
    }
}

/// A policy that checks the issuer and the validity period, but not the host name.
#[derive(Debug)]
pub struct AnyHostName(pub TrustedCertificates);

impl CertificatePolicy for AnyHostName {
    fn check(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        now: UnixTime,
    ) -> Result<(), Error> {
        self.0.check_chain(end_entity, intermediates, now)
    }
}

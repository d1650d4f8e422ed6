//! TLS settings that the broker's listeners and its outgoing connections share.

mod trust;

use std::fmt::{Debug, Display};
use std::io;
use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::Arc;

use arc_swap::ArcSwap;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::verify_server_cert_signed_by_trust_anchor;
use rustls::crypto::{
    CryptoProvider, WebPkiSupportedAlgorithms, verify_tls13_signature_with_raw_key,
};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{
    CertificateDer, PrivateKeyDer, ServerName, SubjectPublicKeyInfoDer, UnixTime,
};
use rustls::server::ParsedCertificate;
use rustls::{
    CertificateError, ClientConfig, ClientConnection, DigitallySignedStruct, Error, RootCertStore,
    ServerConfig, ServerConnection, SignatureScheme,
};
use x509_cert::Certificate;
use x509_cert::der::Encode;

pub use trust::TrustedCertificates;

#[expect(
    deprecated,
    reason = "the recommended provider, which adds post-quantum algorithms, needs a C library"
)]
pub fn provider() -> Arc<CryptoProvider> {
    Arc::new(rustls::crypto::ring::default_provider())
}

/// Whether the certificate has X.509 version 1, which `openssl x509 -req` wrote by default before
/// OpenSSL 3.2.
pub fn is_version_1(certificate: &CertificateDer<'_>) -> bool {
    trust::parse_version_1(certificate).is_some()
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
        let chain: Vec<_> = CertificateDer::pem_file_iter(&self.chain)
            .and_then(Iterator::collect)
            .map_err(|err| bad_chain(&err))?;
        let leaf = chain.first().ok_or_else(|| bad_chain(&"no certificate found"))?;
        if is_version_1(leaf) {
            return Err(bad_chain(&"it has X.509 version 1; reissue it with a subjectAltName"));
        }
        check_validity_period(leaf).map_err(|err| bad_chain(&err))?;
        let key = PrivateKeyDer::from_pem_file(&self.key).map_err(|err| bad_key(&err))?;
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

/// Decides whether a server's certificate is acceptable.
pub trait CertificatePolicy: Debug + Send + Sync + 'static {
    fn check(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        server_name: &ServerName<'_>,
        now: UnixTime,
    ) -> Result<(), Error>;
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

/// Applies `policy`, and checks that the server has the key of its certificate.
pub fn verifier(policy: impl CertificatePolicy) -> Arc<dyn ServerCertVerifier> {
    Arc::new(Verifier { policy, algorithms: provider().signature_verification_algorithms })
}

#[derive(Debug)]
struct Verifier<P> {
    policy: P,
    algorithms: WebPkiSupportedAlgorithms,
}

impl<P> Verifier<P> {
    fn verify_version_1_signature(
        &self,
        message: &[u8],
        certificate: &Certificate,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let is_valid = self.algorithms.mapping.iter().any(|(scheme, algorithms)| {
            *scheme == signature.scheme
                && trust::is_signed_by(certificate, algorithms, message, signature.signature())
        });
        if !is_valid {
            return Err(CertificateError::BadSignature.into());
        }
        Ok(HandshakeSignatureValid::assertion())
    }
}

impl<P: CertificatePolicy> ServerCertVerifier for Verifier<P> {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        server_name: &ServerName<'_>,
        _ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        self.policy.check(end_entity, intermediates, server_name, now)?;
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        if let Some(certificate) = trust::parse_version_1(certificate) {
            return self.verify_version_1_signature(message, &certificate, signature);
        }
        rustls::crypto::verify_tls12_signature(message, certificate, signature, &self.algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        if let Some(certificate) = trust::parse_version_1(certificate) {
            let key = certificate.tbs_certificate.subject_public_key_info.to_der();
            let key =
                SubjectPublicKeyInfoDer::from(key.map_err(|_| CertificateError::BadEncoding)?);
            return verify_tls13_signature_with_raw_key(message, &key, signature, &self.algorithms);
        }
        rustls::crypto::verify_tls13_signature(message, certificate, signature, &self.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}

//! Verifies a server's certificate against trusted ones.
//!
//! rustls applies the rules of the public web. Private deployments follow the OpenSSL and PostgreSQL
//! manuals instead, so this also accepts the following, as curl and libpq do:
//!
//! - A certificate that is itself trusted, even if it is marked as a CA.
//! - An X.509 version 1 certificate, if a trusted certificate has signed it.
//! - In both cases, and for any other certificate that a trusted one has signed, a host name that
//!   matches by libpq's rules. Other chains are excluded, because name constraints do not cover
//!   those matches.

use std::fmt::Debug;
use std::io;
use std::sync::Arc;

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{
    WantsClientCert, verify_server_cert_signed_by_trust_anchor, verify_server_name,
};
use rustls::crypto::{
    CryptoProvider, WebPkiSupportedAlgorithms, verify_tls13_signature_with_raw_key,
};
use rustls::pki_types::{
    CertificateDer, ServerName, SignatureVerificationAlgorithm, SubjectPublicKeyInfoDer, UnixTime,
};
use rustls::server::ParsedCertificate;
use rustls::{
    CertificateError, ClientConfig, ConfigBuilder, DigitallySignedStruct, Error, OtherError,
    RootCertStore, SignatureScheme,
};
use x509_cert::der::asn1::AnyRef;
use x509_cert::der::oid::db::{rfc4519, rfc5280};
use x509_cert::der::{Decode, Encode};
use x509_cert::ext::pkix::SubjectAltName;
use x509_cert::ext::pkix::name::GeneralName;
use x509_cert::spki::{AlgorithmIdentifierOwned, ObjectIdentifier};
use x509_cert::{Certificate, Version};

use crate::pem;

/// The types of keys that [`provider`] supports, for error messages.
pub const SUPPORTED_KEYS: &str = "RSA of at least 2048 bits, P-256, P-384 or Ed25519";

type Algorithms = [&'static dyn SignatureVerificationAlgorithm];

/// Omits both names, because the error can reach clients that must not learn the server's address.
const WRONG_NAME: &str = "the server's certificate is not valid for its host name; connect by a \
    name that is in its subjectAltName";
const INDIRECT_NAME: &str = "the server's certificate has its host name only in a form that needs \
    a directly trusted issuer without name constraints, such as the common name; trust that \
    issuer, or reissue the certificate with the name in its subjectAltName";
const VERSION_1_ISSUER: &str = "the server has an X.509 version 1 certificate that no trusted \
    certificate has signed directly; trust its issuer, or reissue it with a subjectAltName";

#[expect(
    deprecated,
    reason = "the recommended provider, which adds post-quantum algorithms, needs a C library"
)]
pub fn provider() -> Arc<CryptoProvider> {
    Arc::new(rustls::crypto::ring::default_provider())
}

/// Starts the configuration of a client that applies `policy`.
pub fn client_builder(
    policy: impl CertificatePolicy,
) -> ConfigBuilder<ClientConfig, WantsClientCert> {
    ClientConfig::builder_with_provider(provider())
        .with_safe_default_protocol_versions()
        .expect("the provider supports the default versions")
        .dangerous()
        .with_custom_certificate_verifier(verifier(policy))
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

/// A policy that checks the issuer, the validity period and the host name.
#[derive(Debug)]
pub struct TrustedCertificates {
    certificates: Vec<CertificateDer<'static>>,
    roots: RootCertStore,
    algorithms: &'static Algorithms,
}

impl TrustedCertificates {
    /// Skips malformed certificates, and returns `None` if that leaves none.
    pub fn new(certificates: Vec<CertificateDer<'static>>) -> Option<TrustedCertificates> {
        let mut roots = RootCertStore::empty();
        let (added, _) = roots.add_parsable_certificates(certificates.iter().cloned());
        let algorithms = provider().signature_verification_algorithms.all;
        (added > 0).then_some(TrustedCertificates { certificates, roots, algorithms })
    }

    /// Trusts [`pem::system_certificates`].
    ///
    /// # Errors
    /// They cannot be loaded, or all are malformed.
    pub fn system() -> Result<TrustedCertificates, String> {
        TrustedCertificates::new(pem::system_certificates()?)
            .ok_or_else(|| "the trusted certificates are malformed; check SSL_CERT_FILE".to_owned())
    }

    fn contains(&self, der: &CertificateDer<'_>) -> bool {
        self.certificates.iter().any(|trusted| trusted == der)
    }

    /// The trusted certificates with the name of the issuer. Omits those with name constraints,
    /// which only rustls enforces.
    fn issuers(&self, certificate: &Certificate) -> impl Iterator<Item = Certificate> {
        self.certificates.iter().filter_map(|der| parse(der).ok()).filter(move |issuer| {
            issuer.tbs_certificate().subject() == certificate.tbs_certificate().issuer()
                && !has_extension(issuer, rfc5280::ID_CE_NAME_CONSTRAINTS)
        })
    }

    /// The supported algorithms that can have made the certificate's signature.
    fn algorithms_of(&self, certificate: &Certificate) -> Box<Algorithms> {
        let algorithms = self.algorithms.iter().copied();
        let signature = certificate.signature_algorithm();
        algorithms.filter(|it| is_identifier(signature, &it.signature_alg_id())).collect()
    }

    fn has_signed(&self, certificate: &Certificate) -> bool {
        let (Ok(message), Some(signature)) =
            (certificate.tbs_certificate().to_der(), certificate.signature().as_bytes())
        else {
            return false;
        };
        let algorithms = self.algorithms_of(certificate);
        let mut issuers = self.issuers(certificate);
        issuers.any(|issuer| is_signed_by(&issuer, &algorithms, &message, signature))
    }

    /// Explains why [`Self::has_signed`] is false for a version 1 certificate.
    fn version_1_error(&self, certificate: &Certificate) -> Error {
        let algorithms = self.algorithms_of(certificate);
        let mut issuers = self.issuers(certificate);
        if issuers.any(|issuer| !algorithms.iter().any(|it| has_key_for(&issuer, *it))) {
            return unsupported_signature();
        }
        other_error(VERSION_1_ISSUER)
    }

    pub fn check_chain(
        &self,
        der: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<(), Error> {
        if self.contains(der) {
            return check_validity(&parse(der)?, now);
        }
        match parse_version_1(der) {
            Some(certificate) if self.has_signed(&certificate) => check_validity(&certificate, now),
            Some(certificate) => Err(self.version_1_error(&certificate)),
            None => verify_server_cert_signed_by_trust_anchor(
                &ParsedCertificate::try_from(der)?,
                &self.roots,
                intermediates,
                now,
                self.algorithms,
            )
            .map_err(|error| match error {
                Error::InvalidCertificate(
                    CertificateError::UnsupportedSignatureAlgorithmContext { .. }
                    | CertificateError::UnsupportedSignatureAlgorithmForPublicKeyContext { .. },
                ) => unsupported_signature(),
                other => other,
            }),
        }
    }

    fn check_name(&self, der: &CertificateDer<'_>, name: &ServerName<'_>) -> Result<(), Error> {
        if ParsedCertificate::try_from(der).is_ok_and(|it| verify_server_name(&it, name).is_ok()) {
            return Ok(());
        }
        match parse(der).ok().filter(|certificate| matches_by_libpq_rules(certificate, name)) {
            Some(certificate) if self.contains(der) || self.has_signed(&certificate) => Ok(()),
            Some(_) => Err(other_error(INDIRECT_NAME)),
            None => Err(other_error(WRONG_NAME)),
        }
    }
}

impl CertificatePolicy for TrustedCertificates {
    fn check(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        server_name: &ServerName<'_>,
        now: UnixTime,
    ) -> Result<(), Error> {
        self.check_chain(end_entity, intermediates, now)?;
        self.check_name(end_entity, server_name)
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
                && is_signed_by(certificate, algorithms, message, signature.signature())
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
        if let Some(certificate) = parse_version_1(certificate) {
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
        if let Some(certificate) = parse_version_1(certificate) {
            let key = certificate.tbs_certificate().subject_public_key_info().to_der();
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

fn other_error(text: &str) -> Error {
    Error::Other(OtherError(Arc::new(io::Error::other(text))))
}

fn unsupported_signature() -> Error {
    other_error(&format!(
        "the server's certificate chain has an unsupported signature, such as one by a P-521 key, \
         or with SHA-1 or ECDSA with SHA-512; trust the server's own certificate, or reissue it \
         with SHA-256 from a CA whose key is {SUPPORTED_KEYS}"
    ))
}

fn parse(der: &CertificateDer<'_>) -> Result<Certificate, CertificateError> {
    Certificate::from_der(der).map_err(|_| CertificateError::BadEncoding)
}

/// Returns the certificate if it has version 1, which rustls cannot parse.
pub fn parse_version_1(der: &CertificateDer<'_>) -> Option<Certificate> {
    parse(der).ok().filter(|certificate| {
        let fields = certificate.tbs_certificate();
        fields.version() == Version::V1 && fields.extensions().is_none()
    })
}

/// Whether the key of `signer` verifies the signature with one of `algorithms`.
fn is_signed_by(
    signer: &Certificate,
    algorithms: &Algorithms,
    message: &[u8],
    signature: &[u8],
) -> bool {
    let key = signer.tbs_certificate().subject_public_key_info().subject_public_key.raw_bytes();
    algorithms.iter().any(|algorithm| {
        has_key_for(signer, *algorithm)
            && algorithm.verify_signature(key, message, signature).is_ok()
    })
}

fn has_key_for(signer: &Certificate, algorithm: &dyn SignatureVerificationAlgorithm) -> bool {
    let key = signer.tbs_certificate().subject_public_key_info();
    is_identifier(&key.algorithm, &algorithm.public_key_alg_id())
}

/// rustls stores an algorithm identifier without its tag and length.
fn is_identifier(identifier: &AlgorithmIdentifierOwned, contents: &[u8]) -> bool {
    let der = identifier.to_der().unwrap_or_default();
    AnyRef::from_der(&der).is_ok_and(|sequence| sequence.value() == contents)
}

fn check_validity(certificate: &Certificate, now: UnixTime) -> Result<(), Error> {
    let validity = certificate.tbs_certificate().validity();
    if now.as_secs() < validity.not_before.to_unix_duration().as_secs() {
        return Err(CertificateError::NotValidYet.into());
    }
    if now.as_secs() > validity.not_after.to_unix_duration().as_secs() {
        return Err(CertificateError::Expired.into());
    }
    Ok(())
}

fn has_extension(certificate: &Certificate, id: ObjectIdentifier) -> bool {
    let mut extensions = certificate.tbs_certificate().extensions().into_iter().flatten();
    extensions.any(|extension| extension.extn_id == id)
}

/// Compares the host with the alternative DNS names, even if it is an address. The first common name
/// counts too, unless an alternative name has the type of the host (PostgreSQL manual, "Client
/// Verification of Server Certificates"). rustls has already compared the alternative addresses.
fn matches_by_libpq_rules(certificate: &Certificate, host: &ServerName<'_>) -> bool {
    let fields = certificate.tbs_certificate();
    let Ok(extension) = fields.get_extension::<SubjectAltName>() else {
        return false;
    };
    let alternatives = extension.map(|(_, names)| names.0).unwrap_or_default();
    let is_address = matches!(host, ServerName::IpAddress(_));
    let mut common_name = fields.subject().iter().find(|attribute| attribute.oid == rfc4519::CN);
    for alternative in &alternatives {
        match alternative {
            GeneralName::DnsName(name) if matches_pattern(name.as_bytes(), host) => return true,
            GeneralName::DnsName(_) if !is_address => common_name = None,
            GeneralName::IpAddress(_) if is_address => common_name = None,
            _ => {}
        }
    }
    common_name.is_some_and(|name| matches_pattern(name.value.value(), host))
}

/// A leading `*.` stands for one label of a DNS name, but not for a part of an address.
fn matches_pattern(pattern: &[u8], host: &ServerName<'_>) -> bool {
    match (pattern.strip_prefix(b"*."), host) {
        (Some(domain @ [_, ..]), ServerName::DnsName(name)) => {
            let parent = name.as_ref().split_once('.').map(|(_, parent)| parent);
            parent.is_some_and(|parent| domain.eq_ignore_ascii_case(parent.as_bytes()))
        }
        _ => pattern.eq_ignore_ascii_case(host.to_str().as_bytes()),
    }
}

//! TLS for PostgreSQL connections, following libpq's certificate and host name checks (PostgreSQL
//! manual, "SSL Support").

use std::path::{Path, PathBuf};
use std::sync::Arc;

use rustls::pki_types::CertificateDer;
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use tokio_postgres_rustls::MakeRustlsConnect;

use queen_tls::{
    AnyCertificate, AnyHostName, TrustedCertificates, client_builder, is_version_1, pem, provider,
    read_signing_key,
};

/// libpq's `sslmode`, ordered from weakest to strictest.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, strum::Display, strum::EnumString)]
#[strum(serialize_all = "kebab-case")]
pub(crate) enum SslMode {
    Disable,
    Allow,
    Prefer,
    Require,
    VerifyCa,
    VerifyFull,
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
pub(crate) struct TlsOptions {
    pub(crate) mode: SslMode,
    pub(crate) roots: Roots,
    /// Paths of the client certificate and its private key.
    pub(crate) client_cert: Option<(PathBuf, PathBuf)>,
}

impl TlsOptions {
    /// Builds a connector. The files are read on every call, so certificates can be rotated without
    /// a restart.
    pub(crate) fn connector(&self) -> Result<MakeRustlsConnect, String> {
        let builder = match self.trusted()? {
            None => client_builder(AnyCertificate),
            Some(trusted) if self.mode == SslMode::VerifyFull => client_builder(trusted),
            Some(trusted) => client_builder(AnyHostName(trusted)),
        };
        let config = match &self.client_cert {
            None => builder.with_no_client_auth(),
            Some((certificate, key)) => {
                let identity = SingleCertAndKey::from(client_identity(certificate, key)?);
                builder.with_client_cert_resolver(Arc::new(identity))
            }
        };
        Ok(MakeRustlsConnect::new(config))
    }

    fn trusted(&self) -> Result<Option<TrustedCertificates>, String> {
        match &self.roots {
            Roots::Unverified => Ok(None),
            Roots::File(path) => match TrustedCertificates::new(certificates(path)?) {
                None => Err(load_error(path, &"no valid certificate found")),
                trusted => Ok(trusted),
            },
            Roots::System => TrustedCertificates::system().map(Some),
        }
    }
}

fn load_error(path: &Path, err: &dyn std::fmt::Display) -> String {
    format!("cannot load {}: {err}", path.display())
}

fn certificates(path: &Path) -> Result<Vec<CertificateDer<'static>>, String> {
    pem::read_certificates(path).map_err(|err| load_error(path, &err))
}

fn client_identity(certificate: &Path, key: &Path) -> Result<CertifiedKey, String> {
    let chain = certificates(certificate)?;
    let private = read_signing_key(key).map_err(|err| load_error(key, &err))?;
    let identity = if is_version_1(&chain[0]) {
        // rustls cannot compare such a certificate with its key, but the server does.
        let signer = provider().key_provider.load_private_key(private);
        signer.map(|signer| CertifiedKey::new(chain, signer))
    } else {
        CertifiedKey::from_der(chain, private, &provider())
    };
    identity.map_err(|err| load_error(certificate, &err))
}

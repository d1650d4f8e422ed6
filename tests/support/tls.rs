//! Certificates for test brokers. Test clients use TLS for any broker that was started with one.

use std::collections::BTreeMap;
use std::fs;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Mutex;

use queen_tls::{CertificateFiles, unverified_session};
use rcgen::{BasicConstraints, CertificateParams, DnType, IsCa, KeyPair, date_time_ymd};
use rustls::ClientConnection;

use super::BrokerBuilder;

/// Whether the latest broker on each port requires TLS.
static PORTS: Mutex<BTreeMap<u16, bool>> = Mutex::new(BTreeMap::new());

pub(super) fn register(port: u16, uses_tls: bool) {
    PORTS.lock().unwrap().insert(port, uses_tls);
}

pub(super) fn session(address: SocketAddr) -> Option<ClientConnection> {
    let uses_tls = PORTS.lock().unwrap().get(&address.port()) == Some(&true);
    uses_tls.then(|| unverified_session(address.ip()).unwrap())
}

/// A self-signed certificate for the loopback address, in temporary files.
pub struct Certificate {
    dir: PathBuf,
    pub files: CertificateFiles,
}

impl Certificate {
    #[expect(clippy::new_without_default, reason = "writes files")]
    pub fn new() -> Certificate {
        Certificate::valid_between(2000, 2100)
    }

    pub fn valid_between(first_year: i32, last_year: i32) -> Certificate {
        let params = CertificateParams::new(["localhost".into(), "127.0.0.1".into()]).unwrap();
        Certificate::write(params, first_year, last_year)
    }

    /// A certificate for `name`, as `openssl req -x509` creates it.
    pub fn marked_as_ca(name: &str, first_year: i32, last_year: i32) -> Certificate {
        let mut params = CertificateParams::new([name.into()]).unwrap();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        Certificate::write(params, first_year, last_year)
    }

    /// Like [`Self::marked_as_ca`], but `name` is only the common name.
    pub fn without_alternative_names(name: &str) -> Certificate {
        let mut params = CertificateParams::default();
        params.distinguished_name.push(DnType::CommonName, name);
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        Certificate::write(params, 2000, 2100)
    }

    fn write(mut params: CertificateParams, first_year: i32, last_year: i32) -> Certificate {
        let dir = std::env::temp_dir().join(format!("queen-test-{}", uuid::Uuid::new_v4()));
        let files = CertificateFiles { chain: dir.join("cert.pem"), key: dir.join("key.pem") };
        let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
        params.not_before = date_time_ymd(first_year, 1, 1);
        params.not_after = date_time_ymd(last_year, 1, 1);
        fs::create_dir(&dir).unwrap();
        fs::write(&files.chain, params.self_signed(&key).unwrap().pem()).unwrap();
        fs::write(&files.key, key.serialize_pem()).unwrap();
        Certificate { dir, files }
    }
}

impl Drop for Certificate {
    fn drop(&mut self) {
        let _ = fs::remove_dir_all(&self.dir);
    }
}

impl BrokerBuilder {
    pub fn with_tls(self, certificate: &Certificate) -> BrokerBuilder {
        self.set("QUEEN_TLS_CERT", certificate.files.chain.display())
            .set("QUEEN_TLS_KEY", certificate.files.key.display())
    }
}

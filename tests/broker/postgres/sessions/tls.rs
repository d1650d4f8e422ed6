//! Each `sslmode` against a server with generated certificates.

use std::fs;
use std::path::{Path, PathBuf};

use queen_postgres::{ConnectSettings, DbError, Session};
use rcgen::{BasicConstraints, CertificateParams, DnType, IsCa, Issuer, KeyPair};

use super::server::{
    Database, PASSWORD, RULES, Server, chown_to_cluster_owner, connection_error, patient_options,
    restrict_to_owner,
};
use crate::catalog::fixtures::durable;
use crate::support::eventually;

/// Counts as remote, although Linux connects it to the server on 127.0.0.1.
pub(super) const REMOTE_HOST: &str = "0.0.0.0";

/// A CA with server and client certificates, plus an unrelated CA.
#[derive(Debug)]
pub(crate) struct Certificates {
    dir: PathBuf,
}

impl Certificates {
    pub(crate) fn make(dir: &Path) -> Certificates {
        let authority = authority(&dir.join("root.crt"), "trusted CA");
        unrelated_authority(&dir.join("other-root.crt"));
        // Tests connect by address; `db.example` does not resolve.
        let names = ["127.0.0.1", REMOTE_HOST, "db.example"].map(str::to_owned);
        let server = CertificateParams::new(names).expect("names");
        sign(&authority, server, &dir.join("server"));
        let mut client = CertificateParams::new(Vec::new()).expect("certificate parameters");
        client.distinguished_name.push(DnType::CommonName, "by_certificate");
        sign(&authority, client, &dir.join("client"));
        Certificates { dir: dir.to_owned() }
    }

    pub(crate) fn install(&self, cluster: &Path) {
        for (from, to) in
            [("server.crt", "server.crt"), ("server.key", "server.key"), ("root.crt", "root.crt")]
        {
            let to = cluster.join(to);
            fs::copy(self.path(from), &to).expect("copy file");
            restrict_to_owner(&to);
            chown_to_cluster_owner(cluster, &to);
        }
        let conf = cluster.join("postgresql.conf");
        let text = fs::read_to_string(&conf).expect("access postgresql.conf");
        let more =
            "ssl_cert_file = 'server.crt'\nssl_key_file = 'server.key'\nssl_ca_file = 'root.crt'\n";
        fs::write(&conf, text + more).expect("access postgresql.conf");
    }

    pub(crate) fn path(&self, name: &str) -> PathBuf {
        self.dir.join(name)
    }

    fn text(&self, name: &str) -> String {
        self.path(name).display().to_string()
    }
}

fn authority(path: &Path, name: &str) -> Issuer<'static, KeyPair> {
    let mut params = CertificateParams::new(Vec::new()).expect("certificate parameters");
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    params.distinguished_name.push(DnType::CommonName, name);
    let key = KeyPair::generate().expect("key");
    let certificate = params.self_signed(&key).expect("certificate");
    fs::write(path, certificate.pem()).expect("access file");
    Issuer::new(params, key)
}

fn unrelated_authority(path: &Path) {
    authority(path, "unrelated CA");
}

fn sign(authority: &Issuer<'static, KeyPair>, params: CertificateParams, path: &Path) {
    let key = KeyPair::generate().expect("key");
    let signed = params.signed_by(&key, authority).expect("certificate");
    fs::write(path.with_extension("crt"), signed.pem()).expect("access file");
    fs::write(path.with_extension("key"), key.serialize_pem()).expect("access file");
}

struct Case<'a> {
    user: &'a str,
    host: &'a str,
    mode: &'a str,
    roots: Option<&'a str>,
}

fn open(database: &Database, case: &Case<'_>) -> Result<Session, DbError> {
    let certificates = database.server.certificates.as_ref().expect("TLS server");
    let settings = ConnectSettings {
        host: Some(case.host.to_owned()),
        ssl_mode: Some(case.mode.to_owned()),
        ssl_root_cert: case.roots.map(|name| certificates.text(name)),
        ..database.network_settings(case.user)
    };
    let target = patient_options(&settings);
    Session::open(&target, &RULES, &mut || true)
}

/// Whether the server reports the broker's session as encrypted.
pub(super) fn is_encrypted(database: &Database) -> bool {
    let sql = "SELECT bool_and(ssl) FROM pg_stat_ssl JOIN pg_stat_activity USING (pid) \
               WHERE application_name = 'queen' AND datname = current_database()";
    database.value(sql) == "true"
}

const TRUSTED_CA: Option<&str> = Some("root.crt");
const UNRELATED_CA: Option<&str> = Some("other-root.crt");

#[test]
fn ssl_modes_match_libpq() {
    let database = Server::shared().database();
    for (user, mode, roots, encrypted) in [
        ("either", "disable", None, false),
        ("either", "allow", None, false),
        ("either", "prefer", None, true),
        ("either", "prefer", TRUSTED_CA, true),
        ("either", "require", None, true),
        ("either", "require", TRUSTED_CA, true),
        ("either", "verify-ca", TRUSTED_CA, true),
        ("either", "verify-full", TRUSTED_CA, true),
        // `pg_hba.conf` rejects the first attempt, so the client falls back.
        ("tls_only", "allow", None, true),
        ("plain_only", "prefer", None, false),
        // Verification fails, so the client falls back to plaintext.
        ("either", "prefer", UNRELATED_CA, false),
    ] {
        let host = "127.0.0.1";
        let case = Case { user, host, mode, roots };
        let session = open(&database, &case);
        assert!(session.is_ok(), "{user} {mode} {roots:?}: {session:?}");
        assert_eq!(is_encrypted(&database), encrypted, "{user} {mode} {roots:?}");
        drop(session);
        let gone = "SELECT count(*) FROM pg_stat_activity \
                    WHERE application_name = 'queen' AND datname = current_database()";
        eventually("the session ends", || database.value(gone) == "0");
    }
}

#[test]
fn fallback_to_plain_text_is_logged_with_its_cause() {
    let database = Server::shared().database();
    let certificates = database.server.certificates.as_ref().expect("TLS server");
    let broker = durable()
        .set("PG_HOST", "127.0.0.1")
        .set("PG_PORT", database.server.port)
        .set("PG_USER", "either")
        .set("PG_PASSWORD", PASSWORD)
        .set("PG_DATABASE", &database.name)
        .set("PG_SSLROOTCERT", certificates.text("other-root.crt"))
        .set("QUEEN_ALLOW_FSYNC_OFF", "on")
        .start();
    let is_warning = |line: &str| line.contains("not encrypted") && line.contains("UnknownIssuer");
    eventually("the fallback is logged", || broker.output().lines().any(is_warning));
}

#[test]
fn invalid_combinations_are_rejected() {
    let database = Server::shared().database();
    let (right_host, wrong_host) = ("127.0.0.1", "localhost");
    for (user, host, mode, roots, text) in [
        ("either", right_host, "require", UNRELATED_CA, "UnknownIssuer"),
        ("either", right_host, "verify-ca", UNRELATED_CA, "UnknownIssuer"),
        ("either", right_host, "verify-full", UNRELATED_CA, "UnknownIssuer"),
        ("either", wrong_host, "verify-full", TRUSTED_CA, "not valid for its host name"),
        ("tls_only", right_host, "disable", None, "no pg_hba.conf entry"),
        ("plain_only", right_host, "require", None, "no pg_hba.conf entry"),
        ("by_certificate", right_host, "verify-ca", TRUSTED_CA, "certificate"),
    ] {
        let case = Case { user, host, mode, roots };
        let reason = connection_error(open(&database, &case));
        assert!(reason.contains(text), "{user} {host} {mode}: {reason}");
        assert!(!reason.contains(PASSWORD), "{reason}");
    }
}

#[test]
fn verify_ca_ignores_the_host_name() {
    let database = Server::shared().database();
    let case = Case { user: "either", host: "localhost", mode: "verify-ca", roots: TRUSTED_CA };
    open(&database, &case).expect("valid chain");
}

#[test]
fn hostaddr_verifies_against_host_name() {
    let database = Server::shared().database();
    let certificates = database.server.certificates.as_ref().expect("TLS server");
    let url = |host: &str| {
        format!(
            "host={host} hostaddr=127.0.0.1 port={} user=either dbname={} sslmode=verify-full \
             sslrootcert='{}'",
            database.server.port,
            database.name,
            certificates.text("root.crt")
        )
    };
    let open = |host: &str| {
        let settings = ConnectSettings {
            database_url: Some(url(host)),
            password: Some(PASSWORD.to_owned()),
            ..ConnectSettings::default()
        };
        let target = patient_options(&settings);
        Session::open(&target, &RULES, &mut || true)
    };
    open("db.example").expect("the certificate has the name");
    let reason = connection_error(open("other.example"));
    assert!(reason.contains("not valid for its host name"), "{reason}");
}

#[test]
fn client_certificate_authenticates() {
    let database = Server::shared().database();
    let certificates = database.server.certificates.as_ref().expect("TLS server");
    let url = format!(
        "postgres://by_certificate@127.0.0.1:{}/{}?sslmode=verify-full&sslrootcert={}&sslcert={}&sslkey={}",
        database.server.port,
        database.name,
        certificates.text("root.crt"),
        certificates.text("client.crt"),
        certificates.text("client.key")
    );
    let settings = ConnectSettings { database_url: Some(url), ..ConnectSettings::default() };
    let target = patient_options(&settings);
    Session::open(&target, &RULES, &mut || true).expect("open session");
}

#[test]
fn server_certificate_can_be_pinned() {
    let database = Server::shared().database();
    let certificates = database.server.certificates.as_ref().expect("TLS server");
    // Trust the leaf certificate itself instead of its CA.
    let case = |host| Case { user: "either", host, mode: "verify-full", roots: Some("server.crt") };
    assert!(certificates.path("server.crt").exists());
    open(&database, &case("127.0.0.1")).expect("pinned certificate");
    let reason = connection_error(open(&database, &case("localhost")));
    assert!(reason.contains("not valid for its host name"), "{reason}");
}

#[test]
fn plaintext_server_requires_permissive_mode() {
    let database = Server::dedicated().database();
    let open = |mode: &str| {
        let settings = ConnectSettings {
            ssl_mode: Some(mode.to_owned()),
            ..database.network_settings("either")
        };
        let target = patient_options(&settings);
        Session::open(&target, &RULES, &mut || true)
    };
    for mode in ["disable", "allow", "prefer"] {
        open(mode).expect(mode);
    }
    let reason = connection_error(open("require"));
    assert!(reason.contains("does not support TLS"), "{reason}");
}

#[test]
fn unix_socket_ignores_ssl_mode() {
    let database = Server::shared().database();
    for mode in ["disable", "allow", "prefer", "require", "verify-full"] {
        let settings = ConnectSettings { ssl_mode: Some(mode.to_owned()), ..database.settings() };
        let target = patient_options(&settings);
        Session::open(&target, &RULES, &mut || true).expect("open session");
    }
}

//! The certificates that the PostgreSQL manual's `openssl` commands create: self-signed ones that are
//! marked as a CA, X.509 version 1, and a host name only in the common name.

use std::fs;
use std::os::unix::net::UnixStream;
use std::sync::Arc;
use std::thread;

use base64::prelude::{BASE64_STANDARD, Engine};
use queen_postgres::{ConnectSettings, DbError, Session};
use queen_tls::{AnyCertificate, provider, verifier};
use rcgen::{
    BasicConstraints, CertificateParams, DnType, GeneralSubtree, IsCa, Issuer, KeyPair,
    NameConstraints, PKCS_ECDSA_P384_SHA384, SanType, SigningKey, date_time_ymd,
};
use rustls::pki_types::PrivateKeyDer;
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::version::{TLS12, TLS13};
use rustls::{ClientConfig, ClientConnection, ServerConfig, ServerConnection};
use x509_cert::der::asn1::BitString;
use x509_cert::der::{Any, Decode, Encode, Tagged};
use x509_cert::{Certificate, Version};

use super::server::{
    Database, PASSWORD, RULES, Server, chown_to_cluster_owner, connection_error, patient_options,
    restrict_to_owner,
};
use crate::support::eventually;

const HOST: &str = "db.example";

struct Identity {
    params: CertificateParams,
    key: KeyPair,
    der: Vec<u8>,
}

fn named(common_name: &str) -> CertificateParams {
    let mut params = CertificateParams::default();
    params.distinguished_name.push(DnType::CommonName, common_name);
    params
}

fn expired(mut params: CertificateParams) -> CertificateParams {
    params.not_after = date_time_ymd(2001, 1, 1);
    params
}

impl Identity {
    /// As from `openssl req -x509`.
    fn self_signed(mut params: CertificateParams) -> Identity {
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        let key = KeyPair::generate().unwrap();
        let der = params.self_signed(&key).unwrap().der().to_vec();
        Identity { params, key, der }
    }

    fn issue(&self, params: CertificateParams) -> Identity {
        let key = KeyPair::generate().unwrap();
        let signed = params.signed_by(&key, &Issuer::from_params(&self.params, &self.key)).unwrap();
        Identity { params, key, der: signed.der().to_vec() }
    }

    /// As from `openssl x509 -req` before OpenSSL 3.2.
    fn issue_version_1(&self, params: CertificateParams) -> Identity {
        let Identity { params, key, der } = self.issue(params);
        let parts = Vec::<Any>::from_der(&der).unwrap();
        let [fields, algorithm, _] = parts.try_into().unwrap();
        // The version and the extensions are the only tagged fields.
        let mut fields: Vec<Any> = fields.decode_as().unwrap();
        fields.retain(|field| !field.tag().is_context_specific());
        let signature = self.key.sign(&fields.to_der().unwrap()).unwrap();
        let signature = Any::encode_from(&BitString::from_bytes(&signature).unwrap()).unwrap();
        let der = vec![Any::encode_from(&fields).unwrap(), algorithm, signature].to_der().unwrap();
        assert_eq!(Certificate::from_der(&der).unwrap().tbs_certificate().version(), Version::V1);
        Identity { params, key, der }
    }

    /// Writes the certificate and its key to a new file, and returns the path.
    fn write(&self, server: &Server) -> String {
        let lines = Vec::from_iter(self.der.chunks(48).map(|line| BASE64_STANDARD.encode(line)));
        let pem = format!(
            "-----BEGIN CERTIFICATE-----\n{}\n-----END CERTIFICATE-----\n{}",
            lines.join("\n"),
            self.key.serialize_pem()
        );
        let cluster = server.data_dir.cluster();
        let path = cluster.join(format!("{}.pem", uuid::Uuid::new_v4()));
        fs::write(&path, pem).unwrap();
        restrict_to_owner(&path);
        chown_to_cluster_owner(&cluster, &path);
        path.display().to_string()
    }
}

fn configure(database: &Database, settings: &[(&str, &str)]) {
    for (name, value) in settings {
        database.run(&format!("ALTER SYSTEM SET {name} = '{value}'"));
    }
    database.run("SELECT pg_reload_conf()");
    for (name, value) in settings {
        let current = format!("current_setting('{name}')");
        eventually("the server has reloaded", || database.value(&current) == *value);
    }
}

fn serve(database: &Database, identity: &Identity) {
    let path = identity.write(&database.server);
    configure(database, &[("ssl_cert_file", &path), ("ssl_key_file", &path)]);
}

/// Logs in as a user whom the server rejects without TLS.
fn open(database: &Database, parameters: &str) -> Result<Session, DbError> {
    let port = database.server.port;
    let url = format!("host={HOST} hostaddr=127.0.0.1 port={port} user=tls_only {parameters}");
    let settings = ConnectSettings {
        database_url: Some(url),
        database: Some(database.name.clone()),
        password: Some(PASSWORD.to_owned()),
        ..ConnectSettings::default()
    };
    Session::open(&patient_options(&settings), &RULES, &mut || true)
}

fn verify(database: &Database, trusted: &Identity, parameters: &str) -> Result<Session, DbError> {
    let path = trusted.write(&database.server);
    open(database, &format!("sslmode=verify-full sslrootcert='{path}' {parameters}"))
}

#[track_caller]
fn assert_rejected(result: Result<Session, DbError>, cause: &str) {
    let reason = connection_error(result);
    assert!(reason.contains(cause) && !reason.contains(".example"), "{reason}");
}

#[test]
fn version_1_certificates_are_used_and_verified() {
    let database = &Arc::new(Server::start(true)).database();
    let root = Identity::self_signed(named("root"));
    let server = root.issue_version_1(named(HOST));
    serve(database, &server);
    for version in ["TLSv1.2", "TLSv1.3"] {
        configure(database, &[("ssl_max_protocol_version", version)]);
        open(database, "").expect("the default mode uses TLS");
        open(database, "sslmode=require channel_binding=require").expect(version);
    }
    verify(database, &root, "").expect("the issuer is trusted");
    verify(database, &server, "").expect("the certificate is trusted");
    verify(database, &root, "host=other.example sslmode=verify-ca").expect("any name");
    assert_rejected(verify(database, &root, "host=other.example"), "host name");
    let same_name = Identity::self_signed(named("root"));
    assert_rejected(verify(database, &same_name, ""), "version 1");

    configure(database, &[("ssl_ca_file", &root.write(&database.server))]);
    let client = root.issue_version_1(named("by_certificate")).write(&database.server);
    let login = format!("user=by_certificate sslcert='{client}' sslkey='{client}'");
    open(database, &login).expect("the client's certificate is accepted");

    serve(database, &root.issue_version_1(expired(named(HOST))));
    assert_rejected(verify(database, &root, ""), "Expired");

    let mut params = named("constrained");
    params.name_constraints = Some(NameConstraints {
        permitted_subtrees: vec![GeneralSubtree::DnsName("other.example".to_owned())],
        excluded_subtrees: Vec::new(),
    });
    let constrained = Identity::self_signed(params);
    serve(database, &constrained.issue_version_1(named(HOST)));
    assert_rejected(verify(database, &constrained, ""), "version 1");
}

#[test]
fn server_must_have_the_key_of_its_version_1_certificate() {
    let root = Identity::self_signed(named("root"));
    let identity = root.issue_version_1(named(HOST));
    let other_key = PrivateKeyDer::try_from(root.key.serialize_der()).unwrap();
    let signer = provider().key_provider.load_private_key(other_key).unwrap();
    let stolen = SingleCertAndKey::from(CertifiedKey::new(vec![identity.der.into()], signer));
    let builder = ServerConfig::builder_with_provider(provider());
    let builder = builder.with_safe_default_protocol_versions().unwrap().with_no_client_auth();
    let server = Arc::new(builder.with_cert_resolver(Arc::new(stolen)));
    for version in [&TLS12, &TLS13] {
        let client = ClientConfig::builder_with_provider(provider())
            .with_protocol_versions(&[version])
            .unwrap()
            .dangerous()
            .with_custom_certificate_verifier(verifier(AnyCertificate))
            .with_no_client_auth();
        let mut client = ClientConnection::new(Arc::new(client), HOST.try_into().unwrap()).unwrap();
        let mut server = ServerConnection::new(Arc::clone(&server)).unwrap();
        let (mut client_socket, mut server_socket) = UnixStream::pair().unwrap();
        thread::spawn(move || server.complete_io(&mut server_socket));
        let error = client.complete_io(&mut client_socket).unwrap_err().to_string();
        assert!(error.contains("BadSignature"), "{version:?}: {error}");
    }
}

#[test]
fn trusted_self_signed_certificate_is_checked_for_name_and_validity() {
    let database = &Arc::new(Server::start(true)).database();
    let with_alternative_name = |name: &str| {
        let mut params = CertificateParams::new([name.to_owned()]).unwrap();
        params.distinguished_name.push(DnType::CommonName, HOST);
        params
    };
    for (params, error) in [
        (with_alternative_name(HOST), None),
        (named(HOST), None),
        (with_alternative_name("other.example"), Some("host name")),
        (named("other.example"), Some("host name")),
        (expired(with_alternative_name(HOST)), Some("Expired")),
    ] {
        let identity = Identity::self_signed(params);
        serve(database, &identity);
        let result = verify(database, &identity, "");
        match error {
            None => drop(result.expect("the certificate is trusted")),
            Some(cause) => assert_rejected(result, cause),
        }
    }
}

#[test]
fn host_names_match_as_in_libpq() {
    let database = &Arc::new(Server::start(true)).database();
    let root = Identity::self_signed(named("root"));
    let params = |common_name: &str, alternative: Option<&SanType>| {
        let mut params = named(common_name);
        params.subject_alt_names.extend(alternative.cloned());
        params
    };
    let dns_name = |name: &str| SanType::DnsName(name.try_into().unwrap());
    let address = SanType::IpAddress([192, 0, 2, 1].into());
    // `open` sets `hostaddr`, so a host is only compared with the certificate.
    for (common_name, alternative, accepted, rejected) in [
        ("*.db.example", None, "a.DB.example", &["db.example", "a.b.db.example"][..]),
        (HOST, Some(&address), HOST, &["other.example"]),
        ("127.0.0.1", Some(&dns_name(HOST)), "127.0.0.1", &["127.0.0.2"]),
        ("127.0.0.1", Some(&address), "192.0.2.1", &["127.0.0.1"]),
        (HOST, Some(&dns_name("127.0.0.1")), "127.0.0.1", &[HOST]),
        ("*.0.0.1", Some(&dns_name(HOST)), HOST, &["127.0.0.1"]),
    ] {
        serve(database, &root.issue(params(common_name, alternative)));
        verify(database, &root, &format!("host={accepted}")).expect(common_name);
        for host in rejected {
            assert_rejected(verify(database, &root, &format!("host={host}")), "not valid for");
        }
    }

    // The common name must not bypass a name constraint.
    let mut constrained = named("constrained");
    constrained.name_constraints = Some(NameConstraints {
        permitted_subtrees: vec![GeneralSubtree::DnsName("other.example".to_owned())],
        excluded_subtrees: Vec::new(),
    });
    let constrained = Identity::self_signed(constrained);
    serve(database, &constrained.issue(params(HOST, Some(&address))));
    assert_rejected(verify(database, &constrained, ""), "directly trusted issuer");
}

#[test]
fn errors_name_the_unsupported_algorithm_and_advise_another_mode() {
    let database = &Arc::new(Server::start(true)).database();
    // rcgen cannot make a P-521 key. The signature of a root is not checked, so change its curve.
    let (params, key) = (named("root"), KeyPair::generate_for(&PKCS_ECDSA_P384_SHA384).unwrap());
    let mut der = params.self_signed(&key).unwrap().der().to_vec();
    let p384 = [6, 5, 0x2b, 0x81, 4, 0, 0x22];
    let start = der.windows(p384.len()).position(|bytes| bytes == p384).unwrap();
    der[start + p384.len() - 1] = 0x23;
    let root = Identity { params, key, der };
    for server in [root.issue(named(HOST)), root.issue_version_1(named(HOST))] {
        serve(database, &server);
        assert_rejected(verify(database, &root, ""), "P-521");
    }
    let reason = connection_error(verify(database, &root, "sslmode=require"));
    assert_eq!(reason.matches("sslmode=require").count(), 1, "{reason}");

    // This fails the handshake as a server's P-521 key does.
    let has_groups = database.value("current_setting('server_version_num')::int >= 180000");
    let setting = if has_groups.starts_with('t') { "ssl_groups" } else { "ssl_ecdh_curve" };
    configure(database, &[(setting, "secp521r1")]);
    for result in [open(database, "sslmode=require"), verify(database, &root, "")] {
        let reason = connection_error(result);
        assert!(reason.contains("P-521") && !reason.contains("sslmode=require"), "{reason}");
    }
}

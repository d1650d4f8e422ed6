//! Self-signed certificates and proxies, for the command line, the Rust library and key sets.

use std::io::{self, BufRead, BufReader, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::process::Command;
use std::sync::{Arc, mpsc};
use std::time::Duration;
use std::{fs, thread};

use queen_tls::provider;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::{ServerConfig, ServerConnection, StreamOwned};
use serde_json::json;

use crate::server::jwks::{new_key, with_key_set};
use crate::support::BrokerBuilder;
use crate::support::broker::free_port;
use crate::support::tls::Certificate;

/// Runs a client command, and returns its exit code and output.
pub(super) fn queen(arguments: &str, variables: &[(&str, &str)]) -> (i32, String) {
    let mut command = Command::new(env!("CARGO_BIN_EXE_queen"));
    command.args(arguments.split(' ')).env_clear().envs(variables.iter().copied());
    let output = command.output().unwrap();
    let text = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
    (output.status.code().unwrap(), text)
}

fn path(certificate: &Certificate) -> &str {
    certificate.files.chain.to_str().unwrap()
}

fn read_head(stream: impl io::Read) -> Vec<String> {
    let lines = BufReader::new(stream).lines().map_while(Result::ok);
    lines.take_while(|line| !line.is_empty()).collect()
}

/// Starts a server that responds with a key set. Unlike a broker, it serves expired certificates.
fn https_server(certificate: &Certificate) -> String {
    let chain = vec![CertificateDer::from_pem_file(&certificate.files.chain).unwrap()];
    let key = PrivateKeyDer::from_pem_file(&certificate.files.key).unwrap();
    let builder = ServerConfig::builder_with_provider(provider());
    let builder = builder.with_safe_default_protocol_versions().unwrap().with_no_client_auth();
    let config = Arc::new(builder.with_single_cert(chain, key).unwrap());
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("https://{}", listener.local_addr().unwrap());
    let body = json!({"keys": [new_key("a").0], "status": "healthy"}).to_string();
    thread::spawn(move || {
        for socket in listener.incoming().flatten() {
            let session = ServerConnection::new(Arc::clone(&config)).unwrap();
            let mut stream = StreamOwned::new(session, socket);
            if !read_head(&mut stream).is_empty() {
                let length = body.len();
                let _ = write!(stream, "HTTP/1.0 200 OK\r\ncontent-length: {length}\r\n\r\n{body}");
            }
        }
    });
    url
}

/// Starts a proxy. Returns its address, and the targets of its `CONNECT` requests.
/// It rejects those without the header line `required`.
pub(super) fn proxy(required: Option<&'static str>) -> (String, mpsc::Receiver<String>) {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let (sender, targets) = mpsc::channel();
    thread::spawn(move || {
        for mut client in listener.incoming().flatten() {
            let head = read_head(&client);
            if required.is_some_and(|it| !head.iter().any(|line| line.eq_ignore_ascii_case(it))) {
                let _ = client.write_all(b"HTTP/1.1 407 No\r\n\r\n");
                continue;
            }
            let target = head[0].split(' ').nth(1).unwrap().to_owned();
            let server = TcpStream::connect(&target).unwrap();
            let _ = sender.send(target);
            client.write_all(b"HTTP/1.1 200 OK\r\n\r\n").unwrap();
            for (from, to) in [(&client, &server), (&server, &client)] {
                let [mut from, mut to] = [from, to].map(|socket| socket.try_clone().unwrap());
                thread::spawn(move || {
                    let _ = io::copy(&mut from, &mut to);
                    let _ = to.shutdown(Shutdown::Write);
                });
            }
        }
    });
    (address, targets)
}

async fn publish(url: &str, trusted: &Certificate, timeout: Duration) -> Result<(), String> {
    let ca_pem = Some(fs::read(path(trusted)).unwrap());
    let options = queen_rpc::Options { ca_pem, publish_timeout: timeout, ..Default::default() };
    let client = queen_rpc::Client::new(&[url], options).unwrap();
    client.publish("topic", 1, timeout).await.map_err(|error| error.to_string())
}

#[tokio::test]
async fn trusted_self_signed_certificate_is_accepted() {
    let certificate = Certificate::marked_as_ca("127.0.0.1", 2000, 2100);
    let broker = BrokerBuilder::any().with_tls(&certificate).start();
    let url = format!("https://{}", broker.address());
    let variables = [("QUEEN_URL", &*url), ("SSL_CERT_FILE", path(&certificate))];
    let large = format!("push q -e \"{}\"", "x".repeat(100_000));
    for command in ["status", &large, "pop q -e"] {
        let (code, output) = queen(command, &variables);
        assert_eq!(code, 0, "{output}");
    }
    publish(&url, &certificate, Duration::from_secs(30)).await.unwrap();
    with_key_set(https_server(&certificate)).set("SSL_CERT_FILE", path(&certificate)).start();
}

#[tokio::test]
async fn common_name_is_accepted_without_alternative_names() {
    let certificate = Certificate::without_alternative_names("127.0.0.1");
    let broker = BrokerBuilder::any().with_tls(&certificate).start();
    let url = format!("https://{}", broker.address());
    let variables = [("QUEEN_URL", &*url), ("SSL_CERT_FILE", path(&certificate))];
    let (code, output) = queen("status", &variables);
    assert_eq!(code, 0, "{output}");
    publish(&url, &certificate, Duration::from_secs(30)).await.unwrap();
}

#[tokio::test]
async fn self_signed_certificate_needs_trust_its_name_and_its_validity_period() {
    let unrelated = Certificate::marked_as_ca("127.0.0.1", 2000, 2100);
    for (name, first_year, last_year, is_trusted) in [
        ("127.0.0.1", 2000, 2100, false),
        ("127.0.0.2", 2000, 2100, true),
        ("127.0.0.1", 2000, 2001, true),
        ("127.0.0.1", 2099, 2100, true),
    ] {
        let certificate = Certificate::marked_as_ca(name, first_year, last_year);
        let trusted = if is_trusted { &certificate } else { &unrelated };
        let url = https_server(&certificate);
        let key_set = with_key_set(&url).set("SSL_CERT_FILE", path(trusted));
        for error in [
            queen("status", &[("QUEEN_URL", &url), ("SSL_CERT_FILE", path(trusted))]).1,
            key_set.start_expecting_failure(0).output,
        ] {
            assert!(error.contains("certificate"), "{name} {first_year} {last_year}: {error}");
        }
        // On a busy machine, the call can time out before the handshake fails.
        let mut error = String::new();
        for timeout_ms in [200, 2_000, 20_000] {
            error = publish(&url, trusted, Duration::from_millis(timeout_ms)).await.unwrap_err();
            if error.contains("certificate") {
                break;
            }
        }
        assert!(error.contains("certificate"), "{name} {first_year} {last_year}: {error}");
    }
}

#[test]
fn proxy_is_used_only_for_its_scheme() {
    let (proxy, targets) = proxy(None);
    let broker = BrokerBuilder::any().start();
    for command in ["status", "push q -e 1"] {
        for variable in ["HTTPS_PROXY", "HTTP_PROXY", "http_proxy"] {
            let (code, output) =
                queen(command, &[("QUEEN_URL", &broker.url()), (variable, &proxy)]);
            assert_eq!(code, 0, "{variable}: {output}");
            assert_eq!(targets.try_iter().count() > 0, variable == "http_proxy", "{variable}");
        }
    }
    let certificate = Certificate::new();
    let url = https_server(&certificate);
    let key_set = with_key_set(&url).set("SSL_CERT_FILE", path(&certificate));
    key_set.clone().set("http_proxy", &proxy).start();
    key_set.clone().set("HTTPS_PROXY", &proxy).set("no_proxy", "127.0.0.0/8").start();
    assert_eq!(targets.try_iter().count(), 0);
    key_set.set("HTTPS_PROXY", &proxy).start();
    assert_eq!(format!("https://{}", targets.try_recv().unwrap()), url);
}

#[test]
fn errors_name_the_proxy_but_no_password() {
    let address = format!("127.0.0.1:{}", free_port());
    let proxy = format!("http://user:s3cret@{address}");
    let url = "https://user:s3cret@server.example";
    let variables = [("QUEEN_URL", url), ("QUEEN_TOKEN", "s3cret"), ("https_proxy", &proxy)];
    let key_set = with_key_set(url).set("https_proxy", &proxy).set("QUEEN_LOG", "trace");
    for error in [queen("status", &variables).1, key_set.start_expecting_failure(0).output] {
        assert!(error.contains(&format!("the proxy {address} (https_proxy)")), "{error}");
        assert!(!error.contains("s3cret"), "{error}");
    }
    assert!(!queen("status --help", &variables).1.contains("s3cret"));
}

//! TLS for clients: transfers, failed handshakes and certificate reloads.

use std::fs;
use std::io::{Read, Write};
use std::net::TcpStream;
use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;
use serde_json::json;

use crate::support::broker::free_port;
use crate::support::queue::payloads;
use crate::support::setup::in_parallel;
use crate::support::tls::Certificate;
use crate::support::{Broker, BrokerBuilder, Message, Setup, eventually_within};

const TIMEOUT: Duration = Duration::from_secs(30);

fn each_driver(test: impl Fn(BrokerBuilder) + Sync) {
    let certificate = Certificate::new();
    in_parallel(&Setup::each_driver_with(2), |&setup| {
        test(BrokerBuilder::new(setup).with_tls(&certificate))
    });
}

/// Whether another TLS implementation accepts the broker when it trusts only `certificate`.
fn curl_accepts(broker: &Broker, certificate: &Certificate, version: &str) -> bool {
    let mut curl = Command::new("curl");
    curl.args(["--fail", "--noproxy", "*", "--tls-max", version, "--cacert"])
        .arg(&certificate.files.chain);
    curl.arg(format!("https://{}/health", broker.address())).output().unwrap().status.success()
}

/// Sends unencrypted bytes, and returns the input until the connection ends.
fn send_raw(broker: &Broker, bytes: &[u8]) -> Vec<u8> {
    let mut socket = TcpStream::connect(broker.address()).unwrap();
    socket.set_read_timeout(Some(TIMEOUT)).unwrap();
    socket.write_all(bytes).unwrap();
    let mut input = Vec::new();
    socket.read_to_end(&mut input).unwrap();
    input
}

#[test]
fn payloads_of_any_size_round_trip() {
    each_driver(|builder| {
        let broker = builder.start();
        let queue = broker.queue("sizes");
        for size in [0, 4_000, 16_300, 16_384, 65_536, 3_000_000] {
            let payload = [json!("0123456789".repeat(size / 10))];
            queue.push(&payload);
            assert!(queue.pop_payloads("autoAck=true") == payload, "{size}");
        }
        let mut client = broker.plain_client();
        client.send_raw(&client.request_bytes("GET", "/health", None).repeat(300));
        assert!((0..300).all(|_| client.read().status == 200));

        let _without_handshake = TcpStream::connect(broker.address()).unwrap();
        broker.terminate();
        assert!(client.is_closed(), "no close_notify");
    });
}

#[test]
fn long_polls_survive_partial_records_and_end_on_disconnect() {
    each_driver(|builder| {
        let broker = builder.start();
        let queue = broker.queue("polls");
        queue.configure(json!({}));
        let [mut client, leaving] = [(); 2].map(|()| {
            let mut client = broker.plain_client();
            client.send("GET", &queue.pop_target("wait=true&timeout=100000"), None);
            client
        });
        eventually_within(TIMEOUT, "both polls wait", || queue.waiting() == 2);
        client.stream().write_all(&[23, 3, 3]).unwrap();
        drop(leaving);
        eventually_within(TIMEOUT, "one poll waits", || queue.waiting() == 1);
        queue.push(&[json!(1)]);
        assert_eq!(payloads(&Message::all(&client.read())), [1]);
    });
}

#[test]
fn failed_handshakes_end_their_connection() {
    const ALERT_RECORD: u8 = 21;
    each_driver(|builder| {
        let broker = builder.set("QUEEN_HEAD_TIMEOUT_MS", 3_000).start();
        let response =
            String::from_utf8(send_raw(&broker, b"GET /health HTTP/1.1\r\n\r\n")).unwrap();
        assert!(
            response.starts_with("HTTP/1.1 400") && response.contains("tls_required"),
            "{response}"
        );
        assert_eq!(send_raw(&broker, &[22, 3, 1, 0, 4, 1, 0, 0, 0])[0], ALERT_RECORD);
        assert!(send_raw(&broker, &[22, 3]).is_empty());
        assert!(broker.is_healthy());
    });
}

#[test]
fn large_handshake_message_is_not_buffered() {
    let certificate = Certificate::new();
    let builder = BrokerBuilder::any().with_tls(&certificate);
    let broker = builder.set("QUEEN_HEAD_TIMEOUT_MS", 600_000).start();
    // Two records with the start of a ClientHello of 60 KiB.
    let mut record = vec![22, 3, 1, 0x30, 0, 1, 0, 0xf0, 0];
    record.resize(5 + 0x3000, 0);
    let mut stream = TcpStream::connect(broker.address()).unwrap();
    stream.set_read_timeout(Some(TIMEOUT)).unwrap();
    stream.write_all(&record.repeat(2)).unwrap();
    if let Err(error) = stream.read_to_end(&mut Vec::new()) {
        assert_eq!(error.kind(), std::io::ErrorKind::ConnectionReset);
    }
}

#[test]
fn connection_limit_is_reported_over_tls() {
    each_driver(|builder| {
        let broker = builder.set("QUEEN_MAX_CONNECTIONS", 2).start();
        let mut clients = Vec::new();
        eventually_within(TIMEOUT, "a connection gets 503", || {
            let mut client = broker.plain_client();
            let sent =
                client.try_send_raw(&client.request_bytes("GET", "/api/v1/ephemeral/queues", None));
            let response = sent.and_then(|()| client.try_read());
            clients.push(client);
            response.is_ok_and(|response| response.status == 503)
        });
    });
}

#[test]
#[ignore = "needs curl"]
fn sighup_installs_only_a_valid_certificate() {
    let [active, old, new] = [(); 3].map(|()| Certificate::new());
    fs::copy(&active.files.chain, &old.files.chain).unwrap();
    let broker = BrokerBuilder::any().with_tls(&active).start();
    let mut established = broker.plain_client();
    established.get("/health").expect(200);
    let reload = |message| {
        broker.send_sighup();
        eventually_within(TIMEOUT, message, || broker.output().contains(message));
    };

    fs::copy(&new.files.chain, &active.files.chain).unwrap();
    reload("keeping the previous TLS certificate");
    assert!(curl_accepts(&broker, &old, "1.3") && !curl_accepts(&broker, &new, "1.3"));

    fs::copy(&new.files.key, &active.files.key).unwrap();
    reload("reloaded the TLS certificate");
    assert!(curl_accepts(&broker, &new, "1.3") && curl_accepts(&broker, &new, "1.2"));
    established.get("/health").expect(200);
}

fn serves(broker: &Broker, chain: &[u8]) -> bool {
    let mut session = queen_tls::unverified_session(broker.address().ip()).unwrap();
    session.complete_io(&mut TcpStream::connect(broker.address()).unwrap()).unwrap();
    session.peer_certificates().unwrap()[0] == CertificateDer::from_pem_slice(chain).unwrap()
}

#[test]
fn renewed_files_are_served_without_a_signal_once_they_match() {
    let [active, new] = [(); 2].map(|()| Certificate::new());
    let [old_chain, new_chain] = [&active, &new].map(|it| fs::read(&it.files.chain).unwrap());
    let broker = BrokerBuilder::any().with_tls(&active).start();

    fs::write(&active.files.chain, &new_chain).unwrap();
    let message = "keeping the previous TLS certificate";
    eventually_within(TIMEOUT, message, || broker.output().contains(message));
    assert!(serves(&broker, &old_chain));

    fs::remove_file(&active.files.key).unwrap();
    std::os::unix::fs::symlink(&new.files.key, &active.files.key).unwrap();
    eventually_within(TIMEOUT, "the files are reloaded", || broker.output().contains("reloaded"));
    assert!(serves(&broker, &new_chain));
}

#[test]
fn sighup_without_tls_is_ignored() {
    let broker = BrokerBuilder::any().start();
    broker.send_sighup();
    broker.terminate();
}

#[test]
fn bad_certificate_fails_startup() {
    let (valid, expired) = (Certificate::new(), Certificate::valid_between(2000, 2001));
    let future = Certificate::valid_between(2100, 2101);
    let (valid, expired, future) = (&valid.files, &expired.files, &future.files);
    for (chain, key, problem) in [
        (&valid.chain, &PathBuf::new(), "must be set together"),
        (&"missing.pem".into(), &valid.key, "QUEEN_TLS_CERT (missing.pem)"),
        (&valid.key, &valid.key, "no certificate found"),
        (&valid.chain, &expired.key, "QUEEN_TLS_KEY"),
        (&expired.chain, &expired.key, "Expired"),
        (&future.chain, &future.key, "NotValidYet"),
    ] {
        let builder = BrokerBuilder::any()
            .set("QUEEN_TLS_CERT", chain.display())
            .set("QUEEN_TLS_KEY", key.display());
        let failure = builder.start_expecting_failure(free_port());
        assert_eq!(failure.status.unwrap().code(), Some(78));
        assert!(failure.output.contains(problem), "{failure:?}");
    }
}

//! Key sets from a URL or a file, and key rotation.

use std::fs;
use std::io::{BufRead, BufReader, Write};
use std::net::TcpListener;
use std::sync::mpsc;
use std::thread;
use std::time::Duration;

use base64::prelude::{BASE64_URL_SAFE_NO_PAD, Engine};
use ring::rand::SystemRandom;
use ring::signature::{ECDSA_P256_SHA256_FIXED_SIGNING, EcdsaKeyPair};
use serde_json::{Value, json};

use crate::support::data_dir::DataDir;
use crate::support::{Broker, BrokerBuilder, eventually, eventually_within};

/// Returns a new public key and a token that it verifies.
pub(crate) fn new_key(id: &str) -> (Value, String) {
    let pair = rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
    let [x, y] =
        [1..33, 33..65].map(|range| BASE64_URL_SAFE_NO_PAD.encode(&pair.public_key_raw()[range]));
    let parts = [json!({"alg": "ES256", "kid": id}), json!({"exp": u32::MAX, "role": "admin"})];
    let message = parts.map(|part| BASE64_URL_SAFE_NO_PAD.encode(part.to_string())).join(".");
    let random = SystemRandom::new();
    let key =
        EcdsaKeyPair::from_pkcs8(&ECDSA_P256_SHA256_FIXED_SIGNING, pair.serialized_der(), &random);
    let signature = key.unwrap().sign(&random, message.as_bytes()).unwrap();
    let token = format!("{message}.{}", BASE64_URL_SAFE_NO_PAD.encode(signature));
    (json!({"kty": "EC", "crv": "P-256", "kid": id, "x": x, "y": y}), token)
}

pub(crate) fn with_key_set(location: impl ToString) -> BrokerBuilder {
    BrokerBuilder::any()
        .set("QUEEN_SHARDS", 1)
        .set("JWT_ENABLED", "on")
        .set("JWT_ALGORITHM", "ES256")
        .set("JWT_JWKS_URL", location)
}

fn status(broker: &Broker, token: &str) -> u16 {
    let mut client = broker.plain_client().with_header("authorization", &format!("Bearer {token}"));
    client.get("/api/v1/system/ephemeral").status
}

#[test]
fn unknown_key_id_reloads_the_url_off_the_shard() {
    let ((old_key, old), (key, new)) = (new_key("old"), new_key("new"));
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("http://{}/keys", listener.local_addr().unwrap());
    let (resume, resumed) = mpsc::channel::<()>();
    thread::spawn(move || {
        let mut keys = vec![&old_key];
        for mut socket in listener.incoming().flatten() {
            BufReader::new(&socket).lines().map_while(Result::ok).find(String::is_empty);
            let _ = write!(socket, "HTTP/1.0 200 OK\r\n\r\n{}", json!({"keys": keys}));
            drop(socket);
            // Later fetches hang until the sender is dropped.
            let _ = resumed.recv();
            keys = vec![&old_key, &key];
        }
    });
    let broker = with_key_set(url).set("JWT_JWKS_REFRESH_S", 86_400).start();
    assert_eq!([status(&broker, &new), status(&broker, &old)], [401, 200]);
    drop(resume);
    eventually("the new key is accepted", || status(&broker, &new) == 200);
    assert_eq!(status(&broker, &old), 200);
    assert_eq!(status(&broker, &new_key("new").1), 401);
}

#[test]
fn file_is_reloaded_and_removed_keys_are_revoked() {
    let ((old_key, old), (key, new)) = (new_key("old"), new_key("new"));
    let dir = DataDir::empty();
    let path = dir.root().join("keys.json");
    let publish = |keys: Value| fs::write(&path, json!({"keys": keys}).to_string()).unwrap();
    let builder = with_key_set(path.display()).set("JWT_JWKS_REFRESH_S", 1);
    publish(json!([]));
    assert!(builder.start_expecting_failure(0).output.contains("no signing key"));

    publish(json!([old_key]));
    let broker = builder.start();
    publish(json!("invalid"));
    eventually("a reload fails", || broker.output().contains("keeping the current keys"));
    assert_eq!(status(&broker, &old), 200);

    publish(json!([key]));
    eventually("the cached token is rejected", || status(&broker, &old) == 401);
    assert_eq!(status(&broker, &new), 200);
}

#[test]
#[ignore = "slow"]
fn lasting_reload_error_degrades_the_broker_until_a_retry_succeeds() {
    let dir = DataDir::empty();
    let path = dir.root().join("keys.json");
    let keys = json!({"keys": [new_key("old").0]}).to_string();
    fs::write(&path, &keys).unwrap();
    let broker = with_key_set(path.display()).set("JWT_JWKS_REFRESH_S", 86_400).start();
    let wait_for = |expected: &str, gauge: f64| {
        eventually_within(Duration::from_secs(90), expected, || {
            broker.plain_client().get("/health").json()["status"] == expected
        });
        assert_eq!(broker.sample("queen_degraded"), gauge);
    };
    fs::remove_file(&path).unwrap();
    assert_eq!(status(&broker, &new_key("new").1), 401);
    wait_for("degraded", 1.0);
    fs::write(&path, &keys).unwrap();
    wait_for("healthy", 0.0);
}

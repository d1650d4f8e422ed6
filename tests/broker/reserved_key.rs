//! JSON with the key that `serde_json` reserves: new input is rejected, and stored data stays intact.

use queen_api::raw_json::RESERVED_KEY;
use queen_durable::types::{Record, SegmentWriter};
use queen_rpc::{Error, Options, ServeOptions};

use crate::support::Session;
use crate::support::session::calls::{ERROR, Frame};
use crate::tenant::*;

fn reserved(value: impl Into<Value>) -> Value {
    json!({RESERVED_KEY: value.into()})
}

#[test]
fn input_is_rejected_with_the_remedy() {
    let tenant = Tenant::new();
    let value = json!([reserved("1")]);
    for (path, body) in [
        ("ephemeral/push", json!({"queue": "q", "messages": [{"payload": value}]})),
        ("ephemeral/request", json!({"queue": "q", "payload": value})),
        ("push", json!({"items": [{"queue": "q", "payload": value}]})),
        ("kv", json!([put("k", value.clone())])),
        ("transaction", transaction(json!({"kv": [put("k", value.clone())]}))),
        ("timers", json!([with(schedule("k", 1), payload(value.to_string()))])),
    ] {
        let response = tenant.post(path, body);
        let is_explained = response.text().contains("is reserved; rename it");
        assert!(response.status == 400 && is_explained, "{path}: {}", response.text());
    }
}

/// Version 0.3.0 accepted the key.
#[test]
fn stored_data_is_returned_intact() {
    let mut fixture = start(&[]);
    let mut tenant = Tenant::on(&fixture.broker);
    tenant.write(put("k", 1));
    tenant.post("push", push("q", "t")).expect(201);
    let stored = reserved("1").to_string();
    let record = Record {
        message_id: Uuid::now_v7(),
        transaction_id: "t".into(),
        created_us: Timestamp::now().as_microsecond(),
        trace_id: None,
        producer: None,
        lifetime: None,
        encrypted: false,
        payload: stored.clone().into(),
    };
    let segment = SegmentWriter::pack(&[record]).to_vec();
    let mut database = fixture.database.client();
    database.execute("UPDATE queen.durable_segment SET payload = $1", &[&segment]).unwrap();
    fixture.database.execute(&format!("UPDATE queen.kv SET value = '{stored}'"));
    tenant.restart(&mut fixture, &[]);

    for (method, path, body) in [
        ("GET", "kv/n/k", String::new()),
        ("POST", "kv", json!([get_prefix("k")]).to_string()),
        ("POST", "transaction", transaction(json!({"kv": [get("k")]})).to_string()),
        ("GET", "messages?queue=q", String::new()),
        ("GET", "pop/queue/q", String::new()),
        ("DELETE", "kv/n/k", String::new()),
    ] {
        let text = tenant.request(method, path, body).text();
        assert!(text.contains(&stored), "{method} {path}: {text}");
    }
}

#[test]
fn label_does_not_hide_its_service_from_the_listing() {
    let tenant = Tenant::new();
    let mut worker =
        Session::connect(Client::connect(tenant.brokers[0]), json!({"tenant": tenant.id}));
    let deep = "[".repeat(126) + &"]".repeat(126);
    // The broker accepts the key in any place but the first.
    for (id, label) in [(1, format!(r#"{{"a":1,"{RESERVED_KEY}":"x"}}"#)), (2, deep)] {
        let frame = format!(r#"{{"op":"serve","id":{id},"queue":"s","slots":1,"label":{label}}}"#);
        worker.send_raw(&crate::support::session::raw_frame(0x81, frame));
        assert_eq!(worker.result(&json!(id))["status"], 200);
    }
    let expected = json!([{"workerList": [{"label": null}, {"label": null}]}]);
    eventually_within(WAIT_TIMEOUT, "the workers are listed", || {
        worker.ping();
        has_fields(&tenant.get("activity/services?service=s")["services"], &expected)
    });
}

#[tokio::test(flavor = "multi_thread")]
async fn rust_worker_survives_such_calls_and_labels() {
    let broker = crate::support::BrokerBuilder::any().start();
    let client = queen_rpc::Client::new(&[broker.url()], Options::default()).unwrap();
    let echo = |value: Value| async move { Ok::<_, !>(value) };
    let _service = client.serve("s", echo, 1).await.unwrap();
    let member = client.members("s").await.unwrap();

    // Each level escapes the one before it. `\u005c` keeps the growth quadratic.
    let escape = |json: String| json.replace('\\', r"\u005c").replace('"', r"\u0022");
    let nest = |json| {
        format!(r#"{}{{"{RESERVED_KEY}":"{}"}}{}"#, "[".repeat(100), escape(json), "]".repeat(100))
    };
    let nested = (0..60).fold("1".to_owned(), |json, _| nest(json));
    let call = Frame { payload: nested.into(), ..Frame::call("s", 1) };
    assert_eq!(broker.session().request(call).kind, ERROR);

    let options = ServeOptions { label: reserved("1"), ..ServeOptions::from(1) };
    match client.serve("t", echo, options).await {
        Err(Error::Rejected { message, .. }) => assert!(message.contains("reserved"), "{message}"),
        other => panic!("{:?}", other.err()),
    }
    // A member's id changes when it reconnects.
    assert_eq!(client.members("s").await.unwrap(), member);
}

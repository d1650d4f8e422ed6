//! The oldest running calls of a service, the choices of its routing keys, and its first parts.

use std::process::Command;

use serde_json::json;

use super::services::{row, sessions};
use crate::support::session::calls::{Frame, PART};
use crate::support::token::{SECRET, bearer, bearer_with};
use crate::support::{BrokerBuilder, Client, Database, Session, eventually};
use crate::tenant::{Tenant, start_cluster};

#[test]
fn only_the_twenty_oldest_running_calls_are_listed() {
    let tenant = Tenant::new();
    let [mut caller, mut worker] = sessions(&tenant).map(Session::kept_open);
    worker.serve("s", json!({"slots": 300}));
    caller.call(Frame::call("s", "secret").with_flags(PART));
    let ids = caller.call_all((0..310).map(|_| Frame::call("s", "secret")));
    let calls = Vec::from_iter((0..300).map(|_| worker.next_call()));
    worker.send_data([1, 2, 3].map(|part| calls[0].reply(part).with_flags(PART)));
    caller.send_data([Frame::cancel(ids[0])]);

    let mut expected = vec![json!({"parts": null, "cancelled": false}); 20];
    expected[0]["parts"] = json!(3);
    expected[1]["cancelled"] = json!(true);
    let list = row(&tenant, "s", json!({"oldestCalls": expected}));
    let service = &list["services"][0];
    assert_eq!(service["oldestCalls"][19]["worker"], service["workerList"][0]["id"]);
    assert!(service["oldestCalls"][0]["ageMs"].is_u64() && !list.to_string().contains("secret"));
    assert!(tenant.get("activity/services")["services"][0].get("oldestCalls").is_none());
    worker.reset();
    row(&tenant, "s", json!({"oldestCalls": []}));
}

#[test]
fn only_an_admin_sees_the_callers_on_any_broker() {
    let settings = [("JWT_SECRET", SECRET), ("JWT_TRUST_TENANT_HEADER", "on")];
    let cluster = start_cluster(Database::create(), &settings);
    let admin = Tenant { token: Some(bearer("admin", "root")), ..Tenant::on(&cluster.brokers[0]) };
    let client = |broker: usize, subject: &str| -> Client {
        let client =
            cluster.brokers[broker].plain_client().with_header("x-queen-tenant", &admin.id);
        client.with_header("authorization", &bearer("read-write", subject))
    };
    let mut worker = Session::connect(client(0, "worker"), json!({})).kept_open();
    worker.serve("s", json!({"slots": 9}));
    let _callers = [(0, "ada"), (1, "bob")].map(|(broker, subject)| {
        let mut http = client(broker, subject);
        let body = json!({"queue": "s", "payload": 1, "timeoutMs": 300_000}).to_string();
        http.send("POST", "/api/v1/ephemeral/request", Some(body.as_bytes()));
        worker.next_call();
        let mut session = Session::connect(client(broker, subject), json!({"name": "web"}));
        session.call(Frame::call("s", 1));
        worker.next_call();
        (http, session.kept_open())
    });
    let expected = ["ada", "bob"].map(|subject| {
        [json!({"caller": "HTTP", "subject": subject}), json!({"subject": subject})]
    });
    let list = row(&admin, "s", json!({"oldestCalls": expected.as_flattened()}));
    for call in [1, 3].map(|index| &list["services"][0]["oldestCalls"][index]) {
        assert!(call["caller"].as_str().unwrap().starts_with("web (127.0.0.1:"), "{call}");
    }
    let token = Some(bearer_with(json!({"role": "read-write"})));
    let reader = Tenant { id: admin.id.clone(), token, ..Tenant::on(&cluster.brokers[1]) };
    row(&reader, "s", json!({"oldestCalls": vec![json!({"caller": null, "subject": null}); 4]}));
}

#[test]
fn command_and_metrics_show_choices_first_parts_and_running_calls() {
    let broker = BrokerBuilder::any().start();
    let mut session = Session::connect(broker.client(), json!({"name": "gateway"})).kept_open();
    (0..3).for_each(|_| _ = session.serve("s", json!({})));
    // The last call waits, and then gets its first choice.
    let stream = Frame::call("s", 1).with_flags(PART).with_options("key", 0);
    session.call_all(vec![stream; 4]);
    let [plain, streaming, _silent] = [(); 3].map(|()| session.next_call());
    let parts = [1, 2].map(|part| streaming.reply(part).with_flags(PART));
    session.send_data([plain.reply(1)].into_iter().chain(parts));
    session.next_call();

    let samples = [
        r#"queen_service_keyed_calls_total{service="s",choice="first"} 2"#,
        r#"queen_service_keyed_calls_total{service="s",choice="other"} 2"#,
        r#"queen_service_first_part_seconds_count{service="s"} 2"#,
    ];
    eventually("the metrics are complete", || {
        let metrics = broker.metrics();
        samples.iter().all(|sample| metrics.lines().any(|line| line == *sample))
    });
    let show = || {
        let mut command = Command::new(env!("CARGO_BIN_EXE_queen"));
        let output = command.args(["services", "s"]).env("QUEEN_URL", broker.url()).output();
        String::from_utf8(output.unwrap().stdout).unwrap()
    };
    let text = show();
    assert!(text.contains("2 to their first choice, 2 to another worker"), "{text}");
    assert!(text.contains("Time to first part"), "{text}");
    eventually("three calls are listed with their caller", || {
        let text = show();
        let calls = text.split("Oldest running calls").nth(1).unwrap_or_default();
        calls.matches("gateway (").count() == 3
    });
}

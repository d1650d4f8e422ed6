//! What end users can do to the attention list, the metrics and the command line.

use std::assert_matches;
use std::process::Command;

use serde_json::{Value, json};

use super::column;
use crate::support::session::calls::{ERROR, FAILURE, Frame, WAIT};
use crate::support::session::raw_frame;
use crate::support::token::{SECRET, bearer, bearer_with};
use crate::support::{Broker, BrokerBuilder, Client, Session, eventually};

fn start() -> Broker {
    let builder = BrokerBuilder::any().set("JWT_ENABLED", "on").set("JWT_SECRET", SECRET);
    builder.set("QUEEN_USER_RATE", 1_000_000).set("QUEEN_STALL_MS", 1_000).start()
}

fn admin(broker: &Broker) -> Client {
    broker.plain_client().with_header("authorization", &bearer("admin", "root"))
}

fn user(broker: &Broker, subject: &str, fields: Value) -> Session {
    let scope = json!({"ephemeral": {"produce": ["*"], "consume": ["*"]}});
    let header = bearer_with(json!({"role": "end-user", "sub": subject, "queen_scope": scope}));
    Session::connect(broker.plain_client().with_header("authorization", &header), fields)
}

fn configure(broker: &Broker, queue: &str, options: Value) {
    let queue = broker.queue_named(queue).with_header("authorization", &bearer("admin", "root"));
    queue.configure(options);
}

fn metrics(broker: &Broker) -> String {
    admin(broker).get("/api/v1/system/metrics").text()
}

fn attention(broker: &Broker) -> Value {
    admin(broker).get("/api/v1/activity/attention?perKind=99").expect(200)["items"].take()
}

fn fail_call(caller: &mut Session, worker: &mut Session, service: &str) {
    let id = caller.call(Frame::call(service, 1));
    let call = worker.next_call();
    worker.send_data([call.answer(ERROR).with_json(json!({"error": "no"}))]);
    caller.outcome(id);
}

#[test]
fn service_is_reported_only_if_it_fails_several_users() {
    let broker = start();
    configure(&broker, "small", json!({"maxLength": 10, "maxBytes": 100}));
    let mut worker = Session::connect(admin(&broker), json!({}));
    for name in ["throws", "typed", "hasty", "broken"] {
        worker.serve(name, json!({"slots": 99}));
    }
    worker.serve("small", json!({"busy": 1}));
    let mut hostile = user(&broker, "mallory", json!({}));
    hostile.subscribe("room", json!({"credit": 0}));
    hostile.call_all(vec![Frame::call("small", 1); 12]);
    hostile.call_all(vec![Frame::call("unserved", 1).with_flags(WAIT); 12]);
    for _ in 0..12 {
        fail_call(&mut hostile, &mut worker, "throws");
        let id = hostile.call(Frame::call("typed", 1));
        worker.next_call();
        hostile.send_data([Frame::cancel(id)]);
    }
    for _ in 0..12 {
        let large = "x".repeat(200);
        for frame in [Frame::call("small", &*large), Frame::publish("small", &*large)] {
            assert_eq!(hostile.request(frame).kind, FAILURE);
        }
    }
    for subject in ["ada", "bob", "eve"] {
        let mut user = user(&broker, subject, json!({}));
        fail_call(&mut user, &mut worker, "broken");
        user.request(Frame::call("absent", 1).with_flags(WAIT).with_timeout_ms(100));
    }
    for name in ["room", "invented", "hasty"].repeat(12) {
        assert_eq!(hostile.request(Frame::call(name, 1).with_timeout_ms(1)).kind, FAILURE);
    }
    // This is reported after the stall time, so all earlier problems are known by then.
    admin(&broker)
        .post("/api/v1/ephemeral/push", &super::ephemeral_messages("unread", 10))
        .expect(201);
    eventually("the unread queue is reported", || {
        (0..20).for_each(|_| _ = hostile.request(Frame::publish("room", 1).with_ttl_ms(1)));
        column(&attention(&broker), "queue").contains(&"unread")
            && metrics(&broker).matches("queen_service_problems{").count() >= 2
    });
    assert_eq!(column(&attention(&broker), "queue"), ["absent", "broken", "unread"]);

    // These are the series that the alert rules read.
    let text = metrics(&broker);
    let series = |name| text.lines().filter(move |line| line.starts_with(name));
    let problems = Vec::from_iter(series("queen_service_problems"));
    assert_matches!(
        problems[..],
        [first, second] if first.contains("absent") && second.contains("broken")
    );
    assert!(series("queen_topic_lost_total").all(|line| line.ends_with(" 0")));
    assert!(series("queen_queue_fill_ratio").all(|line| !line.ends_with(" 1.0")));
}

#[test]
fn service_without_success_is_reported_unless_one_user_causes_it() {
    let broker = start();
    let mut worker = Session::connect(admin(&broker), json!({}));
    for name in ["provoked", "lookup", "public", "internal"] {
        worker.serve(name, json!({}));
    }
    let mut trusted = Session::connect(admin(&broker), json!({}));
    let id = trusted.call(Frame::call("lookup", 1));
    worker.echo();
    trusted.outcome(id);
    let mut reject = |caller: &mut Session, service: &str, count: usize| {
        for _ in 0..count {
            let id = caller.call(Frame::call(service, 1));
            let error = worker.next_call().answer(ERROR).with_json(json!({"error": "no"}));
            worker.send_data([Frame { name: "http_404".to_owned(), ..error }]);
            caller.outcome(id);
        }
    };
    reject(&mut user(&broker, "mallory", json!({})), "provoked", 50);
    reject(&mut trusted, "lookup", 19);
    reject(&mut trusted, "internal", 20);
    for subject in ["ada", "bob", "eve"] {
        let mut user = user(&broker, subject, json!({}));
        reject(&mut user, "provoked", 1);
        reject(&mut user, "public", 4);
    }
    eventually("all calls are counted, and two services raise an alert", || {
        let list = admin(&broker).get("/api/v1/activity/services").json();
        let rows = list["services"].as_array().unwrap().iter();
        rows.filter_map(|row| row["outcomes"]["application_error"].as_u64()).sum::<u64>() == 104
            && metrics(&broker).matches(r#"kind="failing_service""#).count() == 2
    });
    assert_eq!(column(&attention(&broker), "queue"), ["internal", "public"]);

    let output = Command::new(env!("CARGO_BIN_EXE_queen"))
        .arg("services")
        .env("QUEEN_URL", broker.url())
        .env("QUEEN_TOKEN", &bearer("admin", "root")["Bearer ".len()..])
        .output();
    let table = String::from_utf8(output.unwrap().stdout).unwrap();
    assert!(table.lines().any(|row| row.contains("lookup") && row.contains(" 95% ")), "{table}");
}

#[test]
fn names_of_users_displace_no_series() {
    let broker = start();
    configure(&broker, "declared", json!({}));
    let _users = ["ada", "bob"].map(|subject| {
        let mut user = user(&broker, subject, json!({}));
        for name in (0..101).map(|number| format!("{subject}:{number}")) {
            user.subscribe(&name, json!({"credit": 0}));
            user.call(Frame::call(&name, 1).with_timeout_ms(1));
            for _ in 0..2 {
                let ids = user.call_all(vec![Frame::publish(&name, 1); 50]);
                user.expect_published(ids);
            }
        }
        user
    });
    let mut trusted = Session::connect(admin(&broker), json!({}));
    trusted.request(Frame::call("mistyped", 1).with_timeout_ms(100));
    eventually("the trusted names have series", || {
        let text = metrics(&broker);
        text.matches("queen_topic_subscribers{").count() >= 200
            && text.contains("service=\"mistyped\"")
    });
    let text = metrics(&broker);
    assert!(text.contains("queue=\"declared\"") && !text.contains("service=\"ada:"));
}

#[test]
fn chosen_texts_break_no_view() {
    let broker = start();
    let text = "a\"\\n\\\u{7f}\u{9b}2J\u{202e}\u{2028}'<b>";
    let names = json!({"name": "a\u{202e}b", "library": "\u{2067}", "libraryVersion": "\u{2028}"});
    let deep = (0..100).fold(json!(text), |inner, _| json!([inner]));
    let _users = ["\r", "\u{1b}[2J\n", &"x".repeat(200)].map(|start| {
        let mut user = user(&broker, &format!("{start}{text}"), names.clone());
        for label in [json!(text), json!({text: text}), deep.clone()] {
            user.subscribe("room", json!({"label": label, "credit": u32::MAX}));
        }
        for (id, label) in [(1, r#""\ud800""#), (2, "1e999")] {
            let frame =
                format!(r#"[{{"op":"subscribe","id":{id},"queue":"room","label":{label}}}]"#);
            user.send_raw(&raw_frame(0x81, frame));
            user.result(&json!(id));
        }
        user.subscribe(text, json!({}));
        user.request(Frame::call(text, 1).with_flags(WAIT).with_timeout_ms(100));
        user
    });
    eventually("the name is reported", || column(&attention(&broker), "queue") == [text]);
    let label = format!("service=\"{}\"", text.replace('\\', "\\\\").replace('"', "\\\""));
    eventually("the name has a series", || metrics(&broker).contains(&label));
    for command in ["status", "top", "services", "connections", "members room", "queue list -e"] {
        for format in [None, Some("--json")] {
            let output = Command::new(env!("CARGO_BIN_EXE_queen"))
                .args(command.split(' ').chain(format))
                .env("QUEEN_URL", broker.url())
                .env("QUEEN_TOKEN", &bearer("admin", "root")["Bearer ".len()..])
                .output()
                .unwrap();
            assert!(output.stderr.is_empty(), "{command}: {output:?}");
            let output = String::from_utf8(output.stdout).unwrap();
            let raw = ['\r', '\u{1b}', '\u{7f}', '\u{9b}', '\u{202e}', '\u{2028}', '\u{2067}'];
            assert!(!output.contains(raw), "{command} {format:?}: {output:?}");
        }
    }
}

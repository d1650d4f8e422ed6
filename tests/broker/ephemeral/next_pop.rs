//! `push/next` and `ack/next`: a push or an ack, and then a pop, in one request.

use serde_json::{Value, json};

use crate::ephemeral::UNTIL_WOKEN;
use crate::support::queue::{name_with_owners, numbers, payloads};
use crate::support::token::{SECRET, bearer_with};
use crate::support::{
    BrokerBuilder, Client, Cluster, Message, Queue, each_builder, each_setup, eventually,
};

const PUSH: &str = "/api/v1/ephemeral/push";
const MIB: usize = 1 << 20;

fn push_body(queue: &Queue, payload: Value) -> Value {
    json!({"queue": queue.name, "messages": [{"payload": payload}]})
}

fn ack_body(queue: &Queue, messages: &[Message]) -> Value {
    let acks = Vec::from_iter(messages.iter().map(|message| json!({"id": message.id})));
    json!({"queue": queue.name, "acks": acks})
}

fn target(route: &str, source: &Queue, query: &str) -> String {
    format!("/api/v1/ephemeral/{route}/next?queue={}&{query}", source.name)
}

/// Pushes to `to`, and returns once the request waits for a message of `source`.
fn push_and_wait(mut client: Client, to: &Queue, payload: Value, source: &Queue) -> Client {
    source.configure(json!({}));
    let body = push_body(to, payload).to_string();
    let target = target("push", source, &format!("autoAck=true&{UNTIL_WOKEN}"));
    client.send("POST", &target, Some(body.as_bytes()));
    eventually("the pop waits", || source.waiting() == 1);
    client
}

#[track_caller]
fn check_round_trip(client: Client, requests: &Queue, inbox: &Queue, payload: &Value) {
    let mut client = push_and_wait(client, requests, payload.clone(), inbox);
    assert!(requests.pop_one("autoAck=true").payload == *payload);
    inbox.push(&[json!([payload])]);
    let response = client.read();
    assert!(payloads(&Message::all(&response)) == [json!([payload])]);
    let body = response.json();
    assert_eq!((&body["pushed"], &body["queue"]), (&json!(1), &json!(inbox.name)));
    assert!(body.get("popError").is_none());
}

/// Consumes three messages one at a time. The acks go to `queue` through `client`.
#[track_caller]
fn check_acks(client: &mut Client, queue: &Queue) {
    numbers(0..3).iter().for_each(|it| queue.push_to(&format!("p{it}"), std::slice::from_ref(it)));
    let (mut leased, mut received) = (Vec::new(), Vec::new());
    for _ in 0..4 {
        let response = client.post(&target("ack", queue, "batch=1"), &ack_body(queue, &leased));
        let acked = leased.iter().map(|it: &Message| json!({"id": it.id, "outcome": "acked"}));
        assert_eq!(response.expect(200)["results"], Value::from_iter(acked));
        leased = Message::all(&response);
        received.extend(payloads(&leased));
    }
    received.sort_by_key(Value::as_u64);
    assert_eq!((received, queue.held().0), (numbers(0..3), 0));
}

#[test]
fn push_waits_for_its_reply() {
    each_setup(|broker| {
        // Connections and names vary, so that each part runs on its own core and on another.
        for _ in 0..8 {
            let (requests, inbox) = (broker.queue("requests"), broker.queue("inbox"));
            check_round_trip(broker.client(), &requests, &inbox, &json!("small"));
        }
        let (requests, inbox) = (broker.queue("requests"), broker.queue("inbox"));
        check_round_trip(broker.client(), &requests, &inbox, &json!("x".repeat(3 * MIB)));
    });
}

#[test]
fn ack_returns_its_results_and_the_next_message() {
    each_setup(|broker| check_acks(&mut broker.client(), &broker.queue("jobs")));
}

#[test]
fn large_acks_are_followed_by_a_pop_that_does_not_wait() {
    each_setup(|broker| {
        let queue = broker.queue("jobs");
        queue.push(&[json!("next")]);
        let acks = vec![json!({"id": "x".repeat(1_000)}); 3_000];
        let body = json!({"queue": queue.name, "acks": acks});
        let response = broker
            .client()
            .post(&target("ack", &queue, &format!("autoAck=true&{UNTIL_WOKEN}")), &body);
        assert_eq!(payloads(&Message::all(&response)), ["next"]);
        assert_eq!(response.json()["results"].as_array().unwrap().len(), 3_000);

        let body = json!({"queue": queue.name, "acks": acks[..20]});
        for wait in ["wait", "w%61it"] {
            let target = target("ack", &queue, &format!("{wait}=true&timeout=300000"));
            assert_eq!(Message::all(&broker.client().post(&target, &body)), []);
        }
    });
}

#[track_caller]
fn check_failed_push(client: &mut Client, full: &Queue, source: &Queue) {
    full.configure(json!({"maxLength": 1}));
    full.push(&[json!("first")]);
    source.push(&[json!("stays")]);
    let response = client.post(&target("push", source, "autoAck=true"), &push_body(full, json!(2)));
    response.assert_error(429, "queue_full");
    assert_eq!(source.pop_one("autoAck=true").payload, "stays");
}

#[test]
fn failed_push_pops_nothing() {
    each_setup(|broker| {
        for _ in 0..8 {
            check_failed_push(&mut broker.client(), &broker.queue("full"), &broker.queue("source"));
        }
    });
}

/// Pauses all ephemeral queues of the broker or the cluster.
#[track_caller]
fn check_failed_pop(client: Client, to: &Queue, source: &Queue) {
    let mut client = push_and_wait(client, to, json!(1), source);
    source.post("/api/v1/system/ephemeral", &json!({"enabled": false})).expect(200);
    let body = client.read().expect(200);
    assert_eq!((&body["pushed"], &body["messages"]), (&json!(1), &json!([])));
    assert_eq!(body["popError"], source.get(&source.pop_target("")).expect(503));
}

#[test]
fn failed_pop_keeps_the_result_of_its_push() {
    each_builder(|builder| {
        let broker = builder.start();
        check_failed_pop(broker.client(), &broker.queue("requests"), &broker.queue("inbox"));
    });
}

#[test]
fn invalid_or_forbidden_pop_is_refused_before_the_push() {
    let broker = BrokerBuilder::any().set("JWT_ENABLED", "on").set("JWT_SECRET", SECRET).start();
    let scope = json!({"ephemeral": {"produce": ["out"], "consume": ["in", "out"]}});
    let token = bearer_with(json!({"role": "read-write", "sub": "ada", "queen_scope": scope}));
    let mut client = broker.plain_client().with_header("authorization", &token);
    let mut push = |queue: &str, query: &str| {
        let body = json!({"queue": queue, "messages": [{"payload": 1}]});
        client.post(&format!("/api/v1/ephemeral/push/next?{query}"), &body)
    };
    for query in ["", "queue=in&batch=many", "queue=in&wiat=true"] {
        push("out", query).assert_error(400, "ephemeral_bad_request");
    }
    push("out", "queue=other").assert_error(403, "scope_denied");
    push("in", "queue=in").assert_error(403, "scope_denied");
    assert_eq!(Message::all(&push("out", "queue=out&batch=10")).len(), 1);
}

#[track_caller]
fn check_departures(connect: impl Fn() -> Client, to: &Queue, source: &Queue) {
    for leave in [drop as fn(Client), Client::reset] {
        leave(push_and_wait(connect(), to, json!("request"), source));
        eventually("the disconnect is detected", || source.waiting() == 0);
        assert_eq!(to.pop_payloads("autoAck=true&batch=2"), ["request"]);
        source.push(&[json!("reply")]);
        let message = source.pop_one("autoAck=true");
        assert_eq!((message.payload, message.attempts), (json!("reply"), 1));
    }

    // A half-close ends the wait, or prevents it, but the client still learns of its push.
    let mut client = connect();
    let body = push_body(to, json!("request")).to_string();
    client.send("POST", &target("push", source, UNTIL_WOKEN), Some(body.as_bytes()));
    client.shutdown_write();
    let body = client.read().expect(200);
    assert_eq!((&body["pushed"], &body["messages"]), (&json!(1), &json!([])));
    eventually("no pop waits", || source.waiting() == 0);
}

#[test]
fn client_that_leaves_takes_no_message() {
    each_setup(|broker| {
        for _ in 0..4 {
            check_departures(|| broker.client(), &broker.queue("requests"), &broker.queue("inbox"));
        }
    });
}

#[test]
fn request_behind_a_long_poll_pops_nothing_for_a_client_that_has_left() {
    each_setup(|broker| {
        let [idle, source, to] = ["idle", "source", "to"].map(|name| broker.queue(name));
        source.configure(json!({"maxLength": 1}));
        source.push(&[json!("stays")]);
        let mut client = idle.park(broker.client(), "").into_client();
        // If the pop took the message, the second push would take its room.
        for (target, queue) in
            [(&*target("push", &source, "autoAck=true"), &to), (PUSH, &source), (PUSH, &to)]
        {
            client.send("POST", target, Some(push_body(queue, json!(1)).to_string().as_bytes()));
        }
        drop(client);
        eventually("the held pushes have run", || to.row().is_some() && to.held().0 == 2);
        assert_eq!(source.pop_payloads("autoAck=true&batch=2"), ["stays"]);
    });
}

#[test]
fn waiting_pop_leaves_the_budget_of_its_push_to_others() {
    let broker = BrokerBuilder::any().set("QUEEN_REQUEST_BUFFER_BYTES", 16 * MIB).start();
    let push = |_| {
        let (to, source) = (broker.queue("requests"), broker.queue("inbox"));
        push_and_wait(broker.client(), &to, json!("x".repeat(3 * MIB)), &source)
    };
    assert_eq!(Vec::from_iter((0..8).map(push)).len(), 8);
}

#[test]
fn shutdown_ends_the_wait() {
    each_builder(|builder| {
        let broker = builder.start();
        let (to, source) = (broker.queue("requests"), broker.queue("inbox"));
        let mut client = push_and_wait(broker.client(), &to, json!(1), &source);
        broker.send_sigterm();
        let body = client.read().expect(200);
        assert_eq!((&body["pushed"], &body["messages"]), (&json!(1), &json!([])));
    });
}

#[test]
fn each_part_runs_at_the_owner_of_its_queue() {
    let cluster = Cluster::<2>::start().connected();
    let broker = &cluster.brokers[0];
    let owned_by = |owner| broker.queue_named(&name_with_owners(owner, 3 - owner, 2));
    for (first, second) in [(1, 2), (2, 1), (2, 2)] {
        for payload in [json!("small"), json!("x".repeat(3 * MIB))] {
            check_round_trip(broker.client(), &owned_by(first), &owned_by(second), &payload);
        }
        check_failed_push(&mut broker.client(), &owned_by(first), &owned_by(second));
        check_departures(|| broker.client(), &owned_by(first), &owned_by(second));
    }
    let (remote, large) = (owned_by(2), json!("x".repeat(MIB)));
    let refused =
        broker.client().post(&target("push", &remote, "wiat=1"), &push_body(&remote, large));
    refused.assert_error(400, "ephemeral_bad_request");
    assert_eq!(remote.pop(""), []);
    check_acks(&mut broker.client(), &owned_by(2));
    check_failed_pop(broker.client(), &owned_by(1), &owned_by(2));
}

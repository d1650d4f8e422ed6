//! The request/reply libraries in `clients/`. Every test runs on all three.

mod cancellation;
mod deploys;
mod driver;
mod examples;
mod expiry;
mod failures;
mod fake_broker;
mod handlers;
mod handshakes;
mod members;
mod networks;
mod outages;
mod protocol;
mod rust_defaults;
mod rust_queue_faults;
mod rust_queues;
mod rust_routing;
mod rust_workers;
mod scatter_gather;
mod scopes;
mod slots;
mod streams;
mod topics;
mod values;
mod waiting_lists;

use std::sync::Arc;

use serde_json::{Value, json};

use crate::clients::cli::{Tail, read_line};
use crate::clients::scripts::{node, python, script_dir};
use crate::support::session::calls::Frame;
use crate::support::session::raw_frame;
use crate::support::setup::in_parallel;
use crate::support::{Broker, BrokerBuilder, Queue, Setup, eventually_within, shared};
use driver::{Command, DEADLINE, Driver, LANGUAGES, Language, command};

fn each_language(test: impl Fn(Language) + Sync) {
    in_parallel(&LANGUAGES, |&language| test(language));
}

fn broker() -> Arc<Broker> {
    shared(BrokerBuilder::new(Setup::with_shards(2)))
}

fn connect(language: Language, broker: &Broker) -> Driver {
    Driver::new(language, json!({"urls": [broker.url()]}))
}

/// Runs `test` with a client in each language and a new queue.
fn each_client(mut options: Value, test: impl Fn(&mut Driver, &Queue) + Sync) {
    let broker = broker();
    options["urls"] = json!([broker.url()]);
    each_language(|language| {
        let queue = broker.queue("a/b \"é\"");
        queue.configure(json!({}));
        test(&mut Driver::new(language, options.clone()), &queue);
    });
}

/// Most tests send their requests before they consume them.
fn request(queue: &Queue, data: impl serde::Serialize) -> Command {
    command("request", &queue.name, data).wait_for_responder()
}

/// Returns the driver's events that contain `text`.
fn events(client: &mut Driver, text: &str) -> Vec<String> {
    let events: Vec<String> = serde_json::from_value(client.run("events", "", ())).unwrap();
    events.into_iter().filter(|event| event.contains(text)).collect()
}

fn count_events(client: &mut Driver, event: &str) -> usize {
    events(client, event).iter().filter(|text| *text == event).count()
}

#[track_caller]
fn wait_for_events(client: &mut Driver, event: &str, count: usize) {
    eventually_within(DEADLINE, event, || count_events(client, event) >= count);
}

/// Returns the next `count` items of a subscription, with the code in place of each error.
fn read(client: &mut Driver, queue: &str, count: usize) -> Value {
    (0..count).map(|_| client.call(command("next", queue, ()))).collect()
}

/// Starts the commands together. All must succeed.
#[track_caller]
fn run_all(client: &mut Driver, commands: impl IntoIterator<Item = Command>) {
    for tag in client.start_all(commands) {
        client.outcome(tag).unwrap();
    }
}

/// Answers the next call with its own payload, without using a library. Returns that payload.
#[track_caller]
fn echo(queue: &Queue) -> Value {
    let mut worker = queue.worker(1);
    let call = worker.echo();
    worker.unserve(call.member);
    call.json()
}

#[track_caller]
fn wait_for_backlog(queue: &Queue, count: u64) {
    eventually_within(DEADLINE, &format!("{count} calls are waiting"), || {
        queue.waiting_calls() == Some(count)
    });
}

#[test]
#[ignore = "needs python, node"]
fn every_requester_works_with_every_responder() {
    let broker = broker();
    let responders = LANGUAGES.map(|language| {
        let (mut responder, queue) = (connect(language, &broker), broker.queue("echo"));
        responder.run("serve", &queue.name, 8);
        (responder, queue)
    });
    let names = responders.each_ref().map(|(_, queue)| &queue.name);
    let mut payloads = Vec::from_iter((0..100).map(Value::from));
    payloads.extend([json!(null), json!({"error": ["é\n\"😀", 1.5, false]})]);
    payloads.extend([json!({"$bytes": []}), json!({"$bytes": Vec::from_iter(0..=255)})]);
    payloads.push("x".repeat(1_100_000).into());
    each_client(json!({}), |client, _| {
        let queues = names.map(|name| broker.queue_named(name));
        for queue in &queues {
            let failing = client.start(request(queue, "fail"));
            let tags = client.start_all(payloads.iter().map(|data| request(queue, data)));
            for (tag, data) in tags.into_iter().zip(&payloads) {
                assert!(client.outcome(tag).unwrap() == *data);
            }
            let (code, message) = client.outcome(failing).unwrap_err();
            assert_eq!([code, message], ["handler_error", "out of stock"]);
            assert_eq!(client.call(request(queue, "panic")), "handler_error");
            assert_eq!(client.call(request(queue, "nan")), "handler_error");
            assert_eq!(
                client.call(request(queue, "reject")),
                json!({"handlerCode": "sold_out", "message": "no tea", "data": {"left": 0}})
            );
            for data in [json!(1), json!({"$bytes": [251, 255]})] {
                let reply = client.call(request(queue, &data).headers(json!({"Trace": "é\"\n"})));
                assert_eq!(reply, json!({"data": data, "headers": {"echo-Trace": "é\"\n"}}));
            }
            let reply = client.call(request(queue, 1).headers(json!({})));
            assert_eq!(reply, json!({"data": 1, "headers": {}}));
        }
    });
}

#[test]
#[ignore = "needs python, node"]
fn concurrent_calls_get_their_own_replies_in_any_order() {
    each_client(json!({}), |client, queue| {
        let mut tags = Vec::new();
        for round in 1..=3 {
            tags.extend(client.start_all((0..50).map(|_| request(queue, round))));
            wait_for_backlog(queue, 50 * round);
        }
        let mut worker = queue.worker(150);
        let calls = Vec::from_iter(tags.iter().map(|_| worker.next_call()));
        calls.iter().rev().for_each(|call| worker.send_data([call.echo()]));
        for (index, tag) in tags.into_iter().enumerate() {
            assert_eq!(client.wait(tag), index / 50 + 1);
        }
    });
}

#[test]
#[ignore = "slow; needs python, node"]
fn busy_caller_receives_all_large_replies() {
    let broker = broker();
    let data = "x".repeat(1_000_000);
    // In turn, so that the replies need memory for only one caller.
    for language in LANGUAGES {
        let mut client = connect(language, &broker);
        let queue = broker.queue("large");
        let tags = client.start_all((0..40).map(|_| request(&queue, ())));
        let mut worker = queue.worker(40);
        let calls = Vec::from_iter(tags.iter().map(|_| worker.next_call()));
        client.start(command("busy", "", 2000));
        for call in calls {
            let reply = Frame { payload: format!(r#""{data}""#).into(), ..call.echo() };
            worker.send_raw(&raw_frame(0x82, reply.encode()));
        }
        for tag in tags {
            assert!(client.wait(tag) == data, "{language:?}");
        }
    }
}

#[test]
#[ignore = "needs python, node"]
fn slow_handlers_use_only_their_own_slots_and_finish_on_close() {
    each_client(json!({}), |client, queue| {
        let first = client.start(request(queue, "block"));
        wait_for_backlog(queue, 1);
        client.run("serve", &queue.name, 2);
        for number in 0..20 {
            assert_eq!(client.call(request(queue, number)), number);
        }
        let second = client.start(request(queue, "block"));
        wait_for_events(client, "blocked", 2);
        client.start(request(queue, "excess"));
        wait_for_backlog(queue, 1);
        let closing = client.start(command("close", &queue.name, ()));
        // A reply that reached the broker before `unserve` would free a slot for the waiting call.
        eventually_within(DEADLINE, "the worker has left", || {
            client.run("countMembers", &queue.name, ()) == 0
        });
        assert!(!client.has_finished(closing));
        client.run("release", "", ());
        client.outcome(closing).unwrap();
        assert_eq!([client.wait(first), client.wait(second)], ["block"; 2]);
        assert_eq!(echo(queue), "excess");
    });
}

/// The backlog is that of 500 calls per second after 3 s.
#[test]
#[ignore = "needs python, node"]
fn backlog_waits_at_the_broker_and_does_not_delay_calls_to_another_service() {
    each_client(json!({}), |client, hung| {
        let healthy = broker().queue("healthy");
        client.run("serve", &healthy.name, 1);
        client.run("serve", &hung.name, 1);
        // In bursts that do not fill the channels between the shards.
        for pending in (99..1_500).step_by(100) {
            client.start_all((0..100).map(|_| request(hung, "hang")));
            wait_for_backlog(hung, pending);
        }
        run_all(client, (0..4).map(|number| request(&healthy, number)));
        assert_eq!(hung.waiting_calls(), Some(1_499));
    });
}

#[test]
#[ignore = "needs python, node"]
fn batch_that_exceeds_the_default_capacity_of_a_queue_succeeds() {
    let broker = BrokerBuilder::any().set("QUEEN_EPHEMERAL_QUEUE_MAX_LENGTH", 100).start();
    each_language(|language| {
        let (mut client, queue) = (connect(language, &broker), broker.queue("batch"));
        let tags = client.start_all((0..300).map(|number| request(&queue, number)));
        wait_for_backlog(&queue, 100);
        client.run("serve", &queue.name, 8);
        for (number, tag) in tags.into_iter().enumerate() {
            assert_eq!(client.wait(tag), number);
        }
    });
}

#[test]
#[ignore = "needs python, node"]
fn payload_is_encoded_before_the_call_waits_for_a_session() {
    each_client(json!({}), |client, queue| {
        let tags = client.start_all((0..3).map(|number| request(queue, [number])));
        client.run("serve", &queue.name, 1);
        for (number, tag) in tags.into_iter().enumerate() {
            assert_eq!(client.wait(tag), json!([number]));
        }
    });
}

#[test]
#[ignore = "needs python, node"]
fn concurrent_requests_keep_their_own_timeouts() {
    each_client(json!({}), |client, queue| {
        client.start_all([7_200_000, 200_000].map(|ms| request(queue, ms).timeout_ms(ms)));
        wait_for_backlog(queue, 2);
        let mut worker = queue.worker(2);
        // The earlier deadline comes first.
        for ms in [200_000, 7_200_000] {
            let call = worker.next_call();
            assert!(call.json() == ms && (ms / 2..=ms).contains(&call.value), "{call:?}");
        }
    });
}

#[test]
#[ignore = "needs node"]
fn javascript_library_passes_its_own_checks() {
    let node = node();
    let broker = broker();
    let checks = std::process::Command::new(node)
        .arg(script_dir().join("rpc/javascript_checks.mjs"))
        .args([&broker.url(), &broker.queue("echo").name])
        .status();
    assert!(checks.unwrap().success());
}

#[test]
#[ignore = "needs python"]
fn python_library_passes_its_own_checks() {
    let python = python();
    let broker = broker();
    let checks = std::process::Command::new(python)
        .arg(script_dir().join("rpc/python_checks.py"))
        .args([&broker.url(), &broker.queue("echo").name])
        .status();
    assert!(checks.unwrap().success());
}

#[test]
#[ignore = "needs python, node"]
fn unread_requests_expire() {
    each_client(json!({}), |client, queue| {
        // On a busy machine, a call can time out before it is sent.
        eventually_within(DEADLINE, "a sent request times out", || {
            client.call(request(queue, 1).timeout_ms(200)) == "timeout"
        });
        wait_for_backlog(queue, 0);
    });
}

#[test]
#[ignore = "needs python, node"]
fn tail_on_a_service_changes_nothing() {
    let broker = BrokerBuilder::any().start();
    let queue = broker.queue_named("q");
    let mut tail = Tail::run(&broker, "tail -e q");
    let mut clients = LANGUAGES.map(|language| connect(language, &broker));
    let tags = clients.each_mut().map(|client| client.start(command("request", "q", 0)));
    for (client, tag) in clients.iter_mut().zip(tags) {
        assert_eq!(client.wait(tag), "no_responders");
    }
    // Each call waits while there is no worker, as it would during a restart.
    for client in &mut clients {
        let tag = client.start(request(&queue, 1));
        wait_for_backlog(&queue, 1);
        client.run("serve", "q", 1);
        assert_eq!(client.wait(tag), 1);
        client.run("close", "q", ());
    }
    clients[0].run("publish", "q", 2);
    assert_eq!(read_line(&mut tail.0.stdout), "2");
}

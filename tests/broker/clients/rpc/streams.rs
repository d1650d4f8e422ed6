//! Streamed replies. `driver::Plan` describes the payload of a call.

use super::fake_broker::{PART, each_fake};
use super::*;
use crate::clients::cli::Shell;
use crate::support::queue::name_with_owners;

/// Each language, and whether its generator runs in a thread.
const WORKERS: [(Language, bool); 4] = [
    (Language::Rust, false),
    (Language::Python, false),
    (Language::Python, true),
    (Language::Node, false),
];

fn serve(
    broker: &Broker,
    queue: &str,
    (language, is_blocking): (Language, bool),
    slots: u32,
) -> Driver {
    let mut worker = connect(language, broker);
    run_all(&mut worker, [command("serveStream", queue, slots).blocking(is_blocking)]);
    worker
}

/// Runs `test` with a caller, and a worker in the same language.
fn each_pair(slots: u32, test: impl Fn(Language, &mut Driver, Driver, &str) + Sync) {
    let broker = broker();
    in_parallel(&WORKERS, |&kind| {
        let queue = broker.queue("stream");
        let worker = serve(&broker, &queue.name, kind, slots);
        test(kind.0, &mut connect(kind.0, &broker), worker, &queue.name);
    });
}

fn stream(queue: &str, plan: Value) -> Command {
    command("requestStream", queue, plan).wait_for_responder()
}

/// The outcome of a stream with `count` parts that have `padding` characters each.
fn parts(count: usize, padding: usize, error: Option<&str>) -> Value {
    let parts = Vec::from_iter((0..count).map(|index| json!([index, "é".repeat(padding)])));
    json!({"parts": parts, "error": error})
}

#[test]
#[ignore = "slow; needs python, node"]
fn every_caller_streams_from_every_worker_through_other_brokers() {
    let [callers, _, workers] = &deploys::start_cluster().brokers;
    let services = WORKERS.map(|kind| {
        let queue = name_with_owners(2, 3, 3);
        (serve(workers, &queue, kind, 4), queue)
    });
    let queues = services.each_ref().map(|(_, queue)| queue);
    each_language(|language| {
        let mut caller = connect(language, callers);
        for queue in queues {
            // The last two need several windows.
            for (count, padding) in [(0, 0), (2_500, 1), (3, 150_000)] {
                let outcome =
                    caller.call(stream(queue, json!({"count": count, "padding": padding})));
                assert!(outcome == parts(count, padding, None), "{language:?}: {outcome:.300}");
            }
            let outcome = caller.call(stream(queue, json!({"count": 2, "then": "fail"})));
            assert_eq!(outcome, parts(2, 0, Some("handler_error")));
        }
    });
}

#[test]
#[ignore = "needs python, node"]
fn plain_reply_is_one_part_and_a_plain_request_cannot_stream() {
    each_pair(1, |_, caller, mut worker, queue| {
        let error = caller.call(command("request", queue, json!({"count": 1})));
        assert_eq!(error["handlerCode"], "stream_required");
        assert_eq!(count_events(&mut worker, "part"), 0);

        let plain = format!("{queue}-plain");
        worker.run("serve", &plain, 1);
        for data in [json!(null), json!({"$bytes": [255]})] {
            assert_eq!(
                caller.call(stream(&plain, data.clone())),
                json!({"parts": [data], "error": null})
            );
        }
    });
}

#[test]
#[ignore = "needs python, node"]
fn slow_caller_pauses_only_its_own_handler() {
    each_pair(2, |language, caller, mut worker, queue| {
        // Sixteen of these parts fill the window.
        let tag =
            caller.start(stream(queue, json!({"count": 100, "padding": 8_192})).label("pause"));
        wait_for_events(&mut worker, "part", 16);
        for _ in 0..10 {
            assert_eq!(caller.call(stream(queue, json!({"count": 1}))), parts(1, 0, None));
        }
        assert_eq!(count_events(&mut worker, "part"), 16 + 10, "{language:?}");
        caller.run("release", "", ());
        assert!(caller.wait(tag) == parts(100, 8_192, None));
    });
}

#[test]
#[ignore = "needs python, node"]
fn leaving_the_loop_ends_the_generator_and_then_frees_its_slot() {
    each_pair(1, |language, caller, mut worker, queue| {
        // The first generator is cancelled while it waits, and the second while it is paused.
        let waiting = json!({"count": 1, "then": "hang"});
        assert_eq!(caller.call(stream(queue, waiting).label("leave")), parts(1, 0, None));
        wait_for_events(&mut worker, "ended", 1);
        let endless = json!({"count": u32::MAX, "padding": 200_000, "then": "linger"});
        assert!(caller.call(stream(queue, endless).label("leave")) == parts(1, 200_000, None));
        wait_for_events(&mut worker, "ended", 2);

        let next = caller.start(stream(queue, json!({"count": 1})));
        // Dropping a stream cannot wait.
        if !matches!(language, Language::Rust) {
            wait_for_backlog(&broker().queue_named(queue), 1);
            assert!(!caller.has_finished(next));
        }
        worker.run("release", "", ());
        assert_eq!(caller.wait(next), parts(1, 0, None));
        let logged = events(&mut worker, "log: ");
        assert!(logged.iter().all(|entry| entry.contains("callback")), "{logged:?}");
    });
}

#[test]
#[ignore = "needs python, node"]
fn stream_that_is_cut_short_ends_in_an_error() {
    each_pair(2, |_, caller, mut worker, queue| {
        let plan = json!({"count": 1, "then": "hang"});
        let killed = caller.start(stream(queue, plan.clone()).label("pause"));
        wait_for_events(caller, "paused", 1);
        // On a busy machine, a call can time out before it starts.
        eventually_within(DEADLINE, "a stream times out after its first part", || {
            let outcome = caller.call(stream(queue, plan.clone()).timeout_ms(1_000));
            assert!(outcome["error"].is_string(), "{outcome}");
            outcome == parts(1, 0, Some("timeout"))
        });
        wait_for_events(&mut worker, "ended", 1);
        drop(worker);
        caller.run("release", "", ());
        assert_eq!(caller.wait(killed), parts(1, 0, Some("worker_lost")));
    });
}

#[test]
#[ignore = "needs python, node"]
fn stream_is_repeated_only_before_its_first_part_and_ends_at_a_lost_one() {
    each_fake(|fake, client| {
        let failure = |call: &Value, code: &str, flags: u8| {
            json!({"op": "failure", "id": call["id"], "name": code, "value": 503, "flags": flags,
                "payload": {"error": "", "code": code}})
        };
        let part =
            |call: &Value| json!({"op": "reply", "id": call["id"], "flags": PART, "payload": 1});
        let tag = client.start(stream("q", json!(0)));
        let (mut session, _) = fake.accept();
        let call = session.expect("call");
        session.send_data(failure(&call, "owner_moved", 0));
        let call = session.expect("call");
        for frame in [part(&call), failure(&call, "reply_dropped", PART), part(&call)] {
            session.send_data(frame);
        }
        assert_eq!(client.wait(tag), json!({"parts": [1], "error": "reply_dropped"}));
        assert_eq!(session.expect("cancel")["id"], call["id"]);

        let tag = client.start(stream("q", json!(0)));
        let call = session.expect("call");
        session.send_data(part(&call));
        session.send_data(failure(&call, "owner_moved", 0));
        let outcome = client.wait(tag);
        assert_eq!(outcome["parts"], json!([1]));
        assert!(
            outcome["error"] == "owner_moved" || outcome["error"] == "unavailable",
            "{outcome}"
        );
    });
}

#[test]
fn command_line_prints_parts_as_they_arrive() {
    let broker = broker();
    let queue = &broker.queue("cli").name;
    let worker = serve(&broker, queue, WORKERS[0], 1);
    let shell = Shell::at(&broker);
    let line = |plan| format!("request {queue} {plan} --timeout 60s");
    shell.run(&[
        (&line(r#"{"count":2}"#), 0, "[0,\"\"]\n[1,\"\"]\n"),
        (&line(r#"{"count":1,"then":"fail"}"#), 1, "out of stock"),
    ]);
    let mut caller = shell.spawn(&line(r#"{"count":1,"then":"hang"}"#));
    assert_eq!(read_line(&mut caller.stdout), "[0,\"\"]");
    drop(worker);
    let output = caller.wait_with_output().unwrap();
    assert_eq!(output.status.code(), Some(5));
    assert!(String::from_utf8(output.stderr).unwrap().contains("incomplete"));
}

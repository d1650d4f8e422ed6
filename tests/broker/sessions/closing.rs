//! Close codes, timeouts, disconnects and shutdown.

use std::thread;
use std::time::Duration;

use super::*;
use crate::support::poll::sleep;
use crate::support::queue::numbers;
use crate::support::session::calls::RECIPIENTS;

#[test]
fn invalid_messages_close_the_session_and_change_nothing() {
    each_driver(|builder| {
        let broker = builder.set("QUEEN_MAX_BODY_BYTES", 200_000).start();
        let valid = with(serve_frame("q"), json!({"id": 1})).to_string();
        let unmasked = [&[TEXT, valid.len() as u8], valid.as_bytes()].concat();
        let fragment = |first_byte| raw_frame(first_byte, " ".repeat(70_000));
        let not_utf8 =
            b"{\"op\":\"serve\",\"id\":1,\"queue\":\"q\",\"slots\":1,\"label\":\"\xff\"}";
        let call = Frame::call("q", 1).with_flags(WAIT).encode();
        let of_type = |kind| raw_frame(BINARY, [&[kind], &call[1..]].concat());
        for (code, cause, bytes) in [
            (1002, "no mask", unmasked),
            (1002, "reserved bit", raw_frame(0xc1, &valid)),
            (1002, "reserved opcode", raw_frame(0x83, &valid)),
            (1002, "reserved control opcode", raw_frame(0x8b, "")),
            (1002, "continuation without a start", raw_frame(0x80, &valid)),
            (1002, "start within a message", [raw_frame(1, ""), raw_frame(TEXT, &valid)].concat()),
            (1002, "fragmented ping", raw_frame(9, "")),
            (1002, "long ping", raw_frame(0x89, [0; 126])),
            (1002, "half a close code", raw_frame(0x88, [3])),
            (1007, "close reason that is not UTF-8", raw_frame(0x88, [3, 232, 0xff])),
            (1007, "empty", raw_frame(TEXT, "")),
            (1007, "number", raw_frame(TEXT, "1")),
            (1007, "truncated", raw_frame(TEXT, format!("[{valid},"))),
            (1007, "trailing text", raw_frame(TEXT, format!("{valid} x"))),
            (1007, "text that is not UTF-8", raw_frame(TEXT, not_utf8)),
            (1007, "JSON in a binary message", raw_frame(BINARY, &valid)),
            (1007, "short header", raw_frame(BINARY, &call[..23])),
            (1007, "short payload", raw_frame(BINARY, &call[..call.len() - 1])),
            (1007, "largest lengths", raw_frame(BINARY, [&call[..16], &[0xff; 8], b"q"].concat())),
            (1007, "type 0", of_type(0)),
            (1007, "type that only the broker sends", of_type(RECIPIENTS)),
            (
                1007,
                "1,001 frames",
                raw_frame(TEXT, format!("[{}]", vec![&*valid; 1_001].join(","))),
            ),
            (1009, "announced length", frame_header(TEXT, 200_001)),
            (1009, "announced binary length", frame_header(BINARY, 200_001)),
            (1009, "largest length", frame_header(TEXT, i64::MAX as usize)),
            (1009, "sum of fragments", [fragment(1), fragment(0), fragment(0x80)].concat()),
        ] {
            let mut session = broker.session();
            session.send_raw(&[bytes, raw_frame(TEXT, &valid)].concat());
            assert_eq!(session.end(), End::Closed(code), "{cause}");
        }
        assert_eq!(broker.queue_named("q").row(), None);
        wait_until_released(&broker);

        let mut session = broker.session();
        let frames = vec![r#"{"op":"ping","id":1}"#; 1_000].join(",");
        session.send_raw(&raw_frame(
            TEXT,
            format!("[{frames}{}]", " ".repeat(199_998 - frames.len())),
        ));
        assert!((0..1_000).all(|_| session.next("result")["status"] == 200));
    });
}

#[test]
fn connect_must_come_first_and_be_small() {
    each_setup(|broker| {
        let queue = broker.queue("unconnected");
        let serve = with(serve_frame(&queue.name), json!({"id": 1}));
        let invalid = with(connect_frame(), json!({"token": 1}));
        for (code, bytes) in [
            (1008, raw_frame(TEXT, json!([serve, connect_frame()]).to_string())),
            (1008, raw_frame(TEXT, json!([invalid, serve]).to_string())),
            (1008, raw_frame(BINARY, Frame::call(&queue.name, 1).with_flags(WAIT).encode())),
            (1009, frame_header(TEXT, 16_385)),
        ] {
            let mut session = Session::open(broker.client());
            session.send_raw(&bytes);
            assert_eq!(session.end(), End::Closed(code));
        }
        assert_eq!(queue.row(), None);
    });
}

/// The cases run concurrently, because each waits for seconds.
#[test]
fn only_silent_and_slow_clients_time_out() {
    each_driver(|builder| {
        let broker = &builder
            .set("QUEEN_HEAD_TIMEOUT_MS", 2_000)
            .set("QUEEN_IDLE_TIMEOUT_MS", 3_000)
            .start();
        let open = || Session::connect(broker.plain_client(), json!({}));
        thread::scope(|scope| {
            scope.spawn(|| {
                assert_eq!(Session::open(broker.plain_client()).end(), End::Closed(1008))
            });
            for announced in [1_000, MIB] {
                scope.spawn(move || {
                    let mut slow = open();
                    slow.send_raw(&frame_header(TEXT, announced));
                    assert_eq!(slow.end(), End::Closed(1008), "{announced}");
                });
            }
            // The browser of a frozen page would still send pongs.
            scope.spawn(|| {
                let mut page = Session::connect(broker.plain_client(), json!({"browser": true}));
                assert_eq!(page.end(), End::Closed(1008));
            });
            // This client sends nothing but pongs.
            let mut idle = open();
            let subscription = idle.subscribe("idle", credit(1));
            let idle = scope.spawn(move || idle.payloads(subscription, 1));

            let mut frozen = open();
            frozen.subscribe("frozen", credit(1));
            frozen.serve("frozen", json!({}));
            eventually("the frozen client is disconnected", || !has_members(broker, "frozen"));
            broker.wait_for_log("worker frozen");
            open().publish("idle", 1);
            assert_eq!(idle.join().unwrap(), [1]);
        });
        wait_until_released(broker);
    });
}

#[test]
fn closing_ends_subscriptions_and_executes_received_publishes() {
    each_setup(|broker| {
        for close in [Session::close, drop] {
            let subscribed = broker.queue("subscribed");
            let published = broker.queue("published");
            let mut reader = broker.session();
            let subscriber = reader.subscribe(&published.name, credit(100));
            let mut session = broker.session();
            session.subscribe(&subscribed.name, credit(9));
            session.send_raw(&large_publish(0, &published.name, MIB / 2));
            session.send_raw(&publish_message(&published.name, 1..100, 1));
            close(session);
            eventually("the subscription has ended", || !has_members(broker, &subscribed.name));
            assert_eq!(reader.payloads(subscriber, 100)[1..], numbers(1..100));
        }
    });
}

#[test]
fn received_publishes_are_executed_although_their_results_cannot_be_written() {
    each_driver(|builder| {
        let broker = builder.start();
        for queue in ["a", "b", "c", "d"].map(|name| broker.queue_named(name)) {
            let mut reader = broker.session();
            let subscriber = reader.subscribe(&queue.name, credit(600));
            let mut session = broker.session();
            broker.while_stopped(|| {
                // One write, because the reset discards what the kernel has not sent yet.
                let messages = (0..60).map(|index| publish_message(&queue.name, 0..10, 10 * index));
                session.send_raw(&Vec::from_iter(messages).concat());
                session.reset();
            });
            reader.payloads(subscriber, 600);
        }
    });
}

#[test]
fn call_that_races_with_the_reset_of_its_worker_goes_to_another() {
    each_driver(|builder| {
        let broker = builder.start();
        for round in 0..12 {
            let queue = broker.queue("race");
            let mut worker = broker.session();
            worker.serve(&queue.name, json!({}));
            let mut caller = broker.session();
            let mut id = 0;
            broker.while_stopped(|| {
                id = caller.call(Frame::call(&queue.name, round).with_flags(WAIT));
                worker.reset();
            });
            caller.serve(&queue.name, json!({}));
            caller.echo();
            assert_eq!(caller.reply(id), round);
        }
    });
}

const WAIT_LOG: &str = "for the calls in progress";

/// Returns a stopping broker, and the caller, the worker and the call that it waits for.
fn stop_during_call(drain_timeout: &str, timeout_ms: u32) -> (Broker, Session, Session, Frame) {
    let builder = BrokerBuilder::new(Setup::with_shards(2));
    let broker = builder.set("QUEEN_DRAIN_TIMEOUT_MS", drain_timeout).start();
    let [mut caller, mut worker] = [(); 2].map(|()| broker.session());
    worker.serve("q", json!({"slots": 2}));
    caller.call(Frame::call("q", 0).with_timeout_ms(timeout_ms));
    let call = worker.next_call();
    broker.send_sigterm();
    eventually("the wait is logged", || broker.output().contains(WAIT_LOG));
    (broker, caller, worker, call)
}

#[test]
fn lone_broker_rejects_calls_that_outlast_its_earlier_calls_or_its_drain() {
    for (drain_timeout, timeout_ms) in [("1h", 120_000), ("2m", 600_000)] {
        let (broker, mut caller, mut worker, _) = stop_during_call(drain_timeout, timeout_ms);
        let mut client = broker.plain_client();
        // Another core may set its limit just after the log entry.
        eventually("a session's long call is rejected", || {
            let call = Frame::call("unserved", 0).with_timeout_ms(121_000);
            caller.request(call).name == "ephemeral_unavailable"
        });
        eventually("a long HTTP call is rejected", || {
            let body = json!({"queue": "unserved", "payload": 0, "timeoutMs": 121_000}).to_string();
            client.send("POST", "/api/v1/ephemeral/request", Some(body.as_bytes()));
            client.read().json()["code"] == "ephemeral_unavailable"
        });
        let id = caller.call(Frame::call("q", 1).with_timeout_ms(60_000));
        worker.echo();
        assert_eq!(caller.reply(id), 1);
    }
}

#[test]
fn lone_broker_serves_until_a_later_long_call_ends() {
    let (broker, mut caller, mut worker, earlier) = stop_during_call("1h", 600_000);
    let id = caller.call(Frame::call("q", 1).with_timeout_ms(300_000));
    let later = worker.next_call();
    worker.send_data([earlier.echo()]);
    sleep(Duration::from_millis(200));
    broker.client().get("/readyz").expect(200);

    worker.send_data([later.echo()]);
    assert_eq!(caller.reply(id), 1);
    drop((caller, worker));
    assert_eq!(broker.wait_for_exit().code(), Some(0), "{}", broker.output());
}

#[test]
fn stopping_broker_logs_its_wait_only_if_it_has_calls() {
    let (busy, _caller, _worker, _) = stop_during_call("1m", 600_000);
    assert!(busy.output().contains("waiting up to 60s"), "{}", busy.output());

    let idle = BrokerBuilder::any().start();
    idle.terminate();
    assert!(!idle.output().contains(WAIT_LOG), "{}", idle.output());
}

#[test]
fn lone_broker_serves_until_its_earlier_calls_end_and_then_finishes_the_running_ones() {
    each_driver(|builder| {
        let broker = builder.set("QUEEN_DRAIN_TIMEOUT_MS", "1h").start();
        let [mut early_caller, mut early_worker] = [(); 2].map(|()| broker.session());
        early_worker.serve("early", json!({}));
        let early_id = early_caller.call(Frame::call("early", 0));
        let early_call = early_worker.next_call();
        broker.send_sigterm();
        eventually("the wait is logged", || broker.output().contains(WAIT_LOG));

        broker.client().get("/readyz").expect(200);
        let [mut caller, mut worker] = [(); 2].map(|()| broker.session());
        let member = worker.serve("q", json!({}));
        caller.serve("inner", json!({}));
        let mut http_caller = broker.plain_client();
        let body = json!({"queue": "q", "payload": 0, "timeoutMs": 300_000}).to_string();
        http_caller.send("POST", "/api/v1/ephemeral/request", Some(body.as_bytes()));
        worker.echo();
        http_caller.read().expect(200);
        let ids =
            caller.call_all([1, 2].map(|payload| Frame::call("q", payload).with_timeout_ms(5_000)));
        let running = worker.next_call();

        early_worker.send_data([early_call.echo()]);
        assert_eq!(early_caller.reply(early_id), 0);
        drop((early_caller, early_worker, http_caller));
        caller.outcome(ids[1]).expect_failure(503, "ephemeral_unavailable");
        let new_call = Frame::call("q", 3).with_timeout_ms(5_000);
        caller.request(new_call).expect_failure(503, "ephemeral_unavailable");

        // The running handler can still call and publish.
        let nested = worker.call(Frame { member: 1, ..Frame::call("inner", 4) });
        caller.echo();
        assert_eq!(worker.reply(nested), 4);
        worker.publish("progress", 5);
        worker.send_data([running.echo()]);
        assert_eq!(caller.reply(ids[0]), 1);

        caller.next("reconnect");
        worker.next("reconnect");
        // There is no other broker.
        assert_eq!(worker.next("ended")["member"], member);
        worker.expect(503, serve_frame("q"));
        worker.close();
        assert_eq!(caller.end(), End::Closed(1001));
        assert_eq!(broker.wait_for_exit().code(), Some(0), "{}", broker.output());
    });
}

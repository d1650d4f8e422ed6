//! Close codes, timeouts, disconnects and shutdown.

use std::thread;

use super::*;
use crate::support::queue::numbers;

#[test]
fn invalid_messages_close_the_session_and_change_nothing() {
    each_driver(|builder| {
        let broker = builder.set("QUEEN_MAX_BODY_BYTES", 200_000).start();
        let valid = push("q", 1).to_string();
        let unmasked = [&[TEXT, valid.len() as u8], valid.as_bytes()].concat();
        let fragment = |first_byte| raw_frame(first_byte, " ".repeat(70_000));
        let with_bytes = |first_byte| {
            raw_frame(first_byte, b"{\"op\":\"push\",\"queue\":\"q\",\"payload\":\"\xff\"}")
        };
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
            (1007, "empty", raw_frame(TEXT, "")),
            (1007, "number", raw_frame(TEXT, "1")),
            (1007, "truncated", raw_frame(TEXT, format!("[{valid},"))),
            (1007, "trailing text", raw_frame(TEXT, format!("{valid} x"))),
            (1007, "text that is not UTF-8", with_bytes(TEXT)),
            (1007, "binary that is not UTF-8", with_bytes(0x82)),
            (
                1007,
                "1,001 frames",
                raw_frame(TEXT, format!("[{}]", vec![&*valid; 1_001].join(","))),
            ),
            (1009, "announced length", frame_header(TEXT, 200_001)),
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
        for (code, bytes) in [
            (1008, raw_frame(TEXT, json!([push(&queue.name, 1), {"op": "connect"}]).to_string())),
            (
                1008,
                raw_frame(
                    TEXT,
                    json!([{"op": "connect", "token": 1}, push(&queue.name, 1)]).to_string(),
                ),
            ),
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
            // This client sends nothing but pongs.
            let mut idle = open();
            let subscription = idle.subscribe("idle", auto_ack(1));
            let idle = scope.spawn(move || idle.payloads(subscription, 1));

            let mut frozen = open();
            frozen.subscribe("frozen", auto_ack(1));
            let waiting = || {
                broker.plain_client().get("/api/v1/ephemeral/queues/frozen/depth").json()["waiting"]
                    .take()
            };
            eventually("the subscription waits", || waiting() == 1);
            eventually("the frozen client is disconnected", || waiting() == 0);
            open().expect(201, push("idle", 1));
            assert_eq!(idle.join().unwrap(), [1]);
        });
        wait_until_released(broker);
    });
}

#[test]
fn closing_ends_subscriptions_and_executes_received_pushes() {
    each_setup(|broker| {
        for close in [Session::close, drop] {
            let [subscribed, pushed] = ["subscribed", "pushed"].map(|name| broker.queue(name));
            let mut session = broker.session();
            session.subscribe(&subscribed.name, auto_ack(9));
            eventually("the subscription waits", || subscribed.waiting() == 1);
            session.send(push(&pushed.name, "x".repeat(MIB / 2)));
            session.send((1..100).map(|number| push(&pushed.name, number)).collect());
            close(session);
            eventually("the subscription has ended", || subscribed.waiting() == 0);
            eventually("the pushes are stored", || {
                pushed.row().is_some_and(|row| row["depth"] == 100)
            });
            assert_eq!(pushed.pop_payloads("batch=100")[1..], numbers(1..100));
        }
    });
}

#[test]
fn received_pushes_are_executed_although_their_results_cannot_be_written() {
    each_driver(|builder| {
        let broker = builder.start();
        for queue in ["a", "b", "c", "d"].map(|name| broker.queue_named(name)) {
            let mut session = broker.session();
            let message = json!(vec![with(push(&queue.name, 1), json!({"id": 1})); 10]);
            broker.while_stopped(|| {
                session.send_raw(&raw_frame(TEXT, message.to_string()).repeat(60));
                session.reset();
            });
            eventually("the pushes are stored", || {
                queue.row().is_some_and(|row| row["depth"] == 600)
            });
        }
    });
}

#[test]
fn message_that_races_with_a_reset_is_requeued() {
    each_driver(|builder| {
        let broker = builder.start();
        for round in 0..12 {
            let queue = broker.queue("race");
            let mut session = broker.session();
            session.subscribe(&queue.name, json!({"credit": 1, "autoAck": round % 3 != 0}));
            let mut producer = broker.session();
            broker.while_stopped(|| {
                producer.send(push(&queue.name, round));
                session.reset();
            });
            let message = queue.pop_one("wait=true&timeout=20000");
            assert_eq!((message.payload, message.attempts), (json!(round), 1));
        }
    });
}

#[test]
fn only_messages_of_which_nothing_was_written_are_requeued() {
    each_driver(|builder| {
        let broker = builder.start();
        let [started, unwritten] = ["started", "unwritten"].map(|name| broker.queue_named(name));
        let mut session = broker.session();
        for queue in [&started, &unwritten] {
            session.subscribe(&queue.name, auto_ack(1));
            eventually("the subscription waits", || queue.waiting() == 1);
        }
        broker.session().send_raw(&large_push(1, &started.name, 15 * MIB));
        eventually("the message is being written", || {
            session.stream().peek(&mut [0; 1_000]).is_ok_and(|bytes| bytes == 1_000)
        });
        unwritten.push(&numbers(0..1));
        eventually("the message is taken", || unwritten.waiting() == 0);
        session.reset();
        assert_eq!(unwritten.pop_one("wait=true&timeout=20000").attempts, 1);
        wait_until_released(&broker);
        assert_eq!(started.pop(""), []);
    });
}

#[test]
fn stopping_broker_asks_to_reconnect_and_still_delivers_replies() {
    each_driver(|builder| {
        let broker = builder.start();
        let mut caller = broker.session();
        let mut worker = broker.session();
        worker.subscribe("q", auto_ack(1));
        broker.send_sigterm();
        caller.next("reconnect");
        worker.next("reconnect");
        worker.expect(201, push(&caller.reply_to, 1));
        worker.close();
        assert_eq!(caller.reply(), 1);
        assert_eq!(caller.end(), End::Closed(1001));
        assert_eq!(broker.wait_for_exit().code(), Some(0), "{}", broker.output());
    });
}

//! Limits on connections, subscriptions and memory.

use std::time::Duration;

use super::*;
use crate::support::session::SESSION_PATH;

#[test]
fn session_counts_as_one_connection() {
    each_driver(|builder| {
        let broker = builder.set("QUEEN_SHARDS", 1).set("QUEEN_MAX_CONNECTIONS", 4).start();
        let open = || Session::try_open(broker.plain_client());
        let mut sessions = Vec::new();
        eventually("four sessions are open", || {
            sessions.extend(open().into_iter().flatten());
            sessions.len() == 4
        });
        assert_eq!(open().unwrap().unwrap_err().status, 503);
        sessions.pop();
        eventually("a session is accepted", || matches!(open(), Ok(Ok(_))));
    });
}

fn handshake_request() -> String {
    format!(
        "GET {SESSION_PATH} HTTP/1.1\r\nhost: localhost\r\nconnection: upgrade\r\n\
         upgrade: websocket\r\nsec-websocket-version: 13\r\n\
         sec-websocket-key: AAAAAAAAAAAAAAAAAAAAAA==\r\n\r\n"
    )
}

#[test]
fn handshake_behind_a_pending_request_is_rejected() {
    each_setup(|broker| {
        let queue = broker.queue("pipelined");
        let pop = format!("/api/v1/ephemeral/pop?queue={}&wait=true&timeout=300", queue.name);
        let mut client = broker.client();
        let mut requests = client.request_bytes("GET", &pop, None);
        requests.extend_from_slice(handshake_request().as_bytes());
        client.send_raw(&requests);
        assert_eq!(client.read().status, 200);
        assert_eq!(client.read().status, 400);
        client.send_raw(handshake_request().as_bytes());
        assert_eq!(client.read().status, 101);
    });
}

#[test]
fn pipelined_handshakes_open_one_session() {
    each_setup(|broker| {
        let mut client = broker.client();
        client.send_raw(handshake_request().repeat(8).as_bytes());
        assert_eq!(client.read().status, 101);
        client.shutdown_write();
        assert!(client.try_read().is_err());
    });
}

#[test]
fn members_count_towards_the_memory_limit() {
    for frame_for in [subscribe_frame, serve_frame] {
        let broker = BrokerBuilder::any().set("QUEEN_MESSAGING_MAX_BYTES", 8 << 20).start();
        let frame = || with(frame_for(&"q".repeat(500)), json!({"label": "l".repeat(1_000)}));
        let mut greedy = broker.session();
        let mut results = (0..4_000).map(|_| greedy.execute(frame()));
        let rejected = results.find(|result| result["status"] != 200).expect("a rejection");
        assert_eq!(rejected["status"], 503, "{rejected}");
        greedy.close();
        let mut other = broker.session();
        eventually("the memory is free again", || other.execute(frame())["status"] == 200);
    }
}

#[test]
fn members_are_limited_and_end_with_their_session() {
    const MAX: usize = 16_384;
    let broker = BrokerBuilder::any().start();
    let mut session = broker.session();
    let member = |id: usize| {
        let queue = format!("q{}", id % 64);
        let is_worker = id.is_multiple_of(2);
        let frame =
            if is_worker { serve_frame(&queue) } else { with(subscribe_frame(&queue), credit(1)) };
        with(frame, json!({"id": id}))
    };
    for first in (1..=MAX).step_by(512) {
        session.send((first..first + 512).map(member).collect());
        for _ in 0..512 {
            let result = session.next("result");
            assert_eq!(result["status"], 200, "{result}");
        }
    }
    for id in [MAX + 1, MAX + 2] {
        session.expect(400, member(id));
    }
    session.unsubscribe(1);
    session.expect(200, member(MAX + 2));
    session.unserve(2);
    session.expect(200, member(MAX + 1));
    session.reset();
    eventually("the members have left", || {
        !has_members(&broker, "q0") && !has_members(&broker, "q1")
    });
    eventually("their memory is released", || broker.budget_fill("workers_and_subscribers") == 0.0);
}

#[test]
fn credit_saturates() {
    each_setup(|broker| {
        let queue = broker.queue("saturated");
        let mut session = broker.session();
        let subscription = session.subscribe(&queue.name, credit(1_000_000));
        // The sum does not fit in 32 bits.
        (0..5).for_each(|_| session.add_credits(subscription, &[1_000_000; 1_000]));
        session.publish(&queue.name, 1);
        assert_eq!(session.payloads(subscription, 1), [1]);
        session.assert_idle();
    });
}

#[test]
fn subscriber_that_stops_reading_leaves_messages_in_the_log() {
    const COUNT: usize = 300;
    each_driver(|builder| {
        let builder = builder.set("QUEEN_MESSAGING_MAX_BYTES", 512 * MIB);
        let broker = builder.set("QUEEN_EPHEMERAL_QUEUE_MAX_BYTES", 64 * MIB).start();
        let mut stalled = broker.session();
        let subscription = stalled.subscribe("q", credit(0));
        let mut bystander = broker.session();
        for id in 0..COUNT {
            stalled.send_pong();
            bystander.send_raw(&large_publish(id, "q", 100_000));
            bystander.expect_published([id as u32]);
        }
        stalled.add_credit(subscription, 1_000_000);
        let count = |field: &str| {
            let topics = broker.plain_client().get("/api/v1/activity/topics").expect(200);
            topics["queues"][0][field].as_u64().unwrap_or(0) as usize
        };
        eventually("delivery starts", || count("delivered") > 0);
        bystander.serve("service", json!({}));
        for number in 0..20 {
            let id = bystander.call(Frame::call("service", number));
            bystander.echo();
            assert_eq!(bystander.reply(id), number);
        }
        stalled.send_pong();
        bystander.publish("q", 1);
        eventually("the counts are sampled again", || count("published") > COUNT);
        // The socket buffers take a few megabytes.
        assert!(count("delivered") < COUNT / 2, "{} were delivered", count("delivered"));
        assert_eq!(stalled.payloads(subscription, COUNT).len(), COUNT);
        wait_until_released(&broker);
    });
}

#[test]
#[ignore = "slow"]
fn client_that_reads_no_results_is_not_read_either() {
    let pings = json!(vec![json!({"op": "ping", "id": u32::MAX}); 100]);
    let inputs = [
        raw_frame(TEXT, pings.to_string()),
        raw_frame(0x89, [0; 125]).repeat(100),
        // The broker fails each of these calls.
        raw_frame(BINARY, Frame::call("", 1).encode().repeat(100)),
    ];
    each_driver(|builder| {
        let broker = builder.start();
        let before = broker.peak_resident_bytes();
        for input in &inputs {
            let mut session = broker.session();
            session.stream().set_write_timeout(Some(Duration::from_millis(500))).unwrap();
            (0..128 * MIB / input.len())
                .take_while(|_| session.try_send_raw(input).is_ok())
                .count();
            broker.session().ping();
        }
        let growth = broker.peak_resident_bytes() - before;
        assert!(growth < 100 * MIB as u64, "{growth}");
        wait_until_released(&broker);
    });
}

/// Enough of a message for the broker to reserve all of its `bytes`.
fn unfinished_message(bytes: usize) -> Vec<u8> {
    [frame_header(TEXT, bytes), vec![b' '; bytes - 10_000]].concat()
}

#[test]
fn declared_lengths_take_no_memory() {
    let broker = BrokerBuilder::any().set("QUEEN_HEAD_TIMEOUT_MS", 600_000).start();
    let push = "POST /api/v1/ephemeral/push HTTP/1.1\r\nhost: a\r\nexpect: 100-continue\r\n";
    let mut idle = Vec::new();
    for bytes in [[64 * MIB; 3].as_slice(), &[MIB; 64]].concat() {
        let mut session = Session::connect(broker.plain_client(), json!({}));
        session.send_raw(&[frame_header(BINARY, bytes), vec![0]].concat());
        let mut client = broker.plain_client();
        client.send_raw(format!("{push}content-length: {bytes}\r\n\r\n").as_bytes());
        client.wait_for_response();
        client.send_raw(b" ");
        idle.push((session, client));
    }
    let mut worker = broker.session();
    assert_eq!(broker.sample(r#"queen_buffer_bytes{budget="requests"}"#), 0.0);
    worker.serve("q", json!({}));
    for text in [20_000, 2 * MIB].map(|bytes| "x".repeat(bytes)) {
        let id = worker.call(Frame::call("q", &*text));
        worker.echo();
        assert!(worker.reply(id) == text);
        broker.queue_named("pushed").push(&[json!(text)]);
    }
}

#[test]
fn large_messages_wait_for_the_request_budget() {
    each_driver(|builder| {
        let builder = builder.set("QUEEN_REQUEST_BUFFER_BYTES", 16 * MIB);
        let broker = builder.set("QUEEN_HEAD_TIMEOUT_MS", 600_000).start();
        let used = || broker.sample(r#"queen_buffer_bytes{budget="requests"}"#) as usize;
        let mut holder = broker.session();
        holder.send_raw(&unfinished_message(16 * MIB));
        eventually("the budget is used up", || used() >= 16 * MIB);
        let mut waiting = broker.session();
        let message = large_publish(1, "q", 2 * MIB);
        std::thread::scope(|scope| {
            scope.spawn(|| waiting.send_raw(&message));
            for _ in 0..10 {
                broker.session().publish("other", "x".repeat(MIB / 2));
                assert!(used() < 18 * MIB);
            }
            drop(holder);
        });
        waiting.expect_published([1]);
        wait_until_released(&broker);
    });
}

#[test]
fn message_that_finds_no_room_in_the_budget_closes_the_session() {
    let builder = BrokerBuilder::any().set("QUEEN_REQUEST_BUFFER_BYTES", 2 * MIB);
    let builder = builder.set("QUEEN_MIN_TRANSFER_BYTES_PER_S", 1);
    let broker = builder.set("QUEEN_HEAD_TIMEOUT_MS", 3_000).start();
    let [mut holder, mut waiting] = [broker.session(), broker.session()];
    holder.send_raw(&unfinished_message(2 * MIB));
    eventually("the budget is used up", || {
        broker.sample(r#"queen_buffer_bytes{budget="requests"}"#) as usize >= 2 * MIB
    });
    // Blocks if the socket's buffers are full.
    waiting.stream().set_write_timeout(Some(Duration::from_millis(200))).unwrap();
    let _ = waiting.try_send_raw(&unfinished_message(2 * MIB));
    waiting.stream().set_read_timeout(Some(Duration::from_millis(50))).unwrap();
    let mut end = End::TimedOut;
    eventually("the session ends", || {
        holder.send_raw(b" ");
        end = waiting.end();
        end != End::TimedOut
    });
    assert_eq!(end, End::Closed(1013));
}

#[test]
fn fragmented_message_does_not_wait_for_its_own_share_of_the_budget() {
    let broker = BrokerBuilder::any().set("QUEEN_REQUEST_BUFFER_BYTES", 2 * MIB).start();
    let mut session = broker.session();
    session.send_raw(&raw_frame(1, r#"{"op":"ping","id":1}"#));
    (0..24).for_each(|_| session.send_raw(&raw_frame(0, " ".repeat(MIB / 8))));
    session.send_raw(&raw_frame(0x80, ""));
    assert_eq!(session.next("result")["status"], 200);
}

#[test]
fn response_budget_drops_replies_and_delays_subscriptions() {
    each_driver(|builder| {
        let broker = builder.set("QUEEN_RESPONSE_BUFFER_BYTES", 4 * MIB).start();
        let mut stalled = broker.session();
        let mut session = broker.session();
        session.serve("service", json!({}));
        stalled.call_all(vec![Frame::call("service", 1); 12]);
        for _ in 0..12 {
            let call = session.next_call();
            session.send_data([call.echo().with_bytes(vec![0; 2 * MIB])]);
        }
        let id = session.call(Frame::call("service", 1));
        let call = session.next_call();
        session.send_data([call.echo().with_bytes(vec![0; 2 * MIB])]);
        let error = session.outcome(id).expect_failure(502, "reply_dropped");
        assert!(
            error["error"].as_str().unwrap().contains("QUEEN_RESPONSE_BUFFER_BYTES"),
            "{error}"
        );
        assert!(broker.sample(r#"queen_buffer_bytes{budget="responses"}"#) < 13.0 * MIB as f64);

        let subscription = session.subscribe("q", credit(1));
        session.send_raw(&large_publish(2, "q", 3 * MIB));
        session.expect_published([2]);
        stalled.reset();
        session.payloads(subscription, 1);
        session.assert_idle();
        wait_until_released(&broker);
    });
}

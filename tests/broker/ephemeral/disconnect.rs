//! Client disconnects: undelivered messages go to the next consumer without using up an attempt.

use serde_json::{Value, json};

use crate::ephemeral::UNTIL_WOKEN;
use crate::support::{Broker, Client, ParkedPop, Queue, each_builder, each_setup, eventually};

#[derive(Clone, Copy, Debug)]
enum Disconnect {
    /// Both halves are closed: FIN.
    Close,
    /// The connection is torn down: RST.
    Reset,
    /// Only the sending half is closed; the socket stays open.
    HalfClose,
}

const DISCONNECTS: [Disconnect; 3] = [Disconnect::Close, Disconnect::Reset, Disconnect::HalfClose];

/// Returns the client if its socket must stay open for the rest of the test.
fn disconnect(client: Client, kind: Disconnect) -> Option<Client> {
    match kind {
        Disconnect::Close => {
            drop(client);
            None
        }
        Disconnect::Reset => {
            client.reset();
            None
        }
        Disconnect::HalfClose => {
            client.shutdown_write();
            Some(client)
        }
    }
}

#[track_caller]
fn assert_next_gets_first_attempt(queue: &Queue, next: &mut ParkedPop) {
    queue.push(&[json!("for the next")]);
    let message = next.message();
    assert_eq!(message.payload, "for the next");
    assert_eq!(message.attempts, 1);
}

#[test]
fn disconnect_cancels_parked_pop() {
    each_setup(|broker| {
        for kind in DISCONNECTS {
            let queue = broker.queue("vanish");
            let first = queue.park(broker.client(), "group=g");
            let mut next = queue.park(broker.client(), "group=g");
            let _open = disconnect(first.into_client(), kind);
            eventually("the disconnect is detected", || queue.waiting() == 1);
            assert_next_gets_first_attempt(&queue, &mut next);
        }
    });
}

#[test]
fn disconnect_cancels_parked_auto_ack_pop() {
    each_setup(|broker| {
        for kind in DISCONNECTS {
            let queue = broker.queue("vanish-auto-ack");
            let first = queue.park(broker.client(), "group=g&autoAck=true");
            let mut next = queue.park(broker.client(), "group=g&autoAck=true");
            let _open = disconnect(first.into_client(), kind);
            eventually("the disconnect is detected", || queue.waiting() == 1);
            assert_next_gets_first_attempt(&queue, &mut next);
        }
    });
}

#[test]
fn disconnect_is_detected_behind_pipelined_data() {
    each_setup(|broker| {
        for kind in DISCONNECTS {
            let queue = broker.queue("vanish-pipelined");
            let mut first = queue.park(broker.client(), "group=g");
            for _ in 0..3 {
                first.client().send("GET", "/health", None);
            }
            first.client().send_raw(b"POST /api/v1/ephemeral/push HTTP/1.1\r\nhost: x\r\nconte");
            let mut next = queue.park(broker.client(), "group=g");
            let _open = disconnect(first.into_client(), kind);
            eventually("the disconnect is detected", || queue.waiting() == 1);
            assert_next_gets_first_attempt(&queue, &mut next);
        }
    });
}

#[test]
fn push_racing_with_disconnect_is_not_lost() {
    each_setup(|broker| {
        let queue = broker.queue("vanish-race");
        queue.configure(json!({"leaseSeconds": 1}));
        for round in 0..10 {
            let first = queue.park(broker.client(), "group=g");
            first.into_client().reset();
            queue.push(&[json!(round)]);
            // If the closed connection got the message, it is redelivered when the lease expires.
            let received = queue.pop(&format!("group=g&autoAck=true&{UNTIL_WOKEN}"));
            assert_eq!(received.len(), 1, "round {round} was lost");
            assert_eq!(received[0].payload, round);
        }
        assert_eq!(queue.held(), (0, 0));
    });
}

/// Pushes 15 MB, more than the send and receive socket buffers combined.
fn push_large_backlog(queue: &Queue) {
    let large: Vec<Value> = (0..15).map(|_| json!("x".repeat(262_000))).collect();
    for _ in 0..4 {
        queue.push(&large);
    }
}

fn pop_without_reading(broker: &Broker, queue: &Queue, query: &str) -> Client {
    let mut client = broker.client();
    client.send("GET", &queue.pop_target(query), None);
    eventually("the messages are popped", || queue.depth_of("g")["pending"] == 0);
    client
}

#[test]
fn undelivered_response_is_requeued() {
    each_setup(|broker| {
        for mode in ["", "&autoAck=true"] {
            let queue = broker.queue("undelivered");
            // A second group keeps auto-acked messages in the queue.
            assert_eq!(queue.pop("group=keeper"), []);
            push_large_backlog(&queue);
            let client = pop_without_reading(broker, &queue, &format!("batch=60&group=g{mode}"));
            client.reset();
            eventually("the messages are requeued", || queue.depth_of("g")["pending"] == 60);
            let again = queue.pop("batch=60&group=g");
            assert_eq!(again.len(), 60);
            assert!(again.iter().all(|message| message.attempts == 1));
            queue.delete();
        }
    });
}

#[test]
fn requeue_wakes_next_waiter() {
    each_setup(|broker| {
        let queue = broker.queue("undelivered-wakes");
        push_large_backlog(&queue);
        let client = pop_without_reading(broker, &queue, "batch=60&group=g");
        let mut next = queue.park(broker.client(), "batch=60&group=g");
        client.reset();
        let received = next.messages();
        assert!(!received.is_empty());
        assert!(received.iter().all(|message| message.attempts == 1));
        queue.delete();
    });
}

#[test]
fn slow_reader_does_not_block_others() {
    each_setup(|broker| {
        let queue = broker.queue("slow-reader");
        push_large_backlog(&queue);
        let slow = pop_without_reading(broker, &queue, "batch=60&group=g");
        let other = broker.queue("slow-reader-other");
        for number in 0..100 {
            other.push(&[json!(number)]);
            assert_eq!(other.pop_payloads("autoAck=true"), [json!(number)]);
        }
        drop(slow);
        queue.delete();
    });
}

/// The depth of this many partitions is computed in steps, and encoded on an offload thread.
#[test]
fn broker_survives_reset_during_large_depth() {
    const PARTITIONS: usize = 3_000;
    each_builder(|builder| {
        let broker = builder.start();
        let queue = broker.queue("wide");
        let push = |number| json!({"queue": queue.name, "partition": format!("p{number}"), "messages": [{"payload": 1}]});
        broker.client().push_all(&Vec::from_iter((0..PARTITIONS).map(push)));
        let target = format!("/api/v1/ephemeral/queues/{}/depth", queue.name);
        for _ in 0..4 {
            let mut client = broker.client();
            client.get("/livez").expect(200);
            broker.while_stopped(|| {
                client.send("GET", &target, None);
                client.reset();
            });
            assert_eq!(queue.depth()["pending"], PARTITIONS);
        }
    });
}

#[test]
fn half_close_after_request_still_gets_response() {
    each_setup(|broker| {
        let queue = broker.queue("half-closed-request");
        queue.push(&[json!("delivered")]);
        let mut client = broker.client();
        client.send("GET", &queue.pop_target("autoAck=true"), None);
        client.shutdown_write();
        let response = client.read().expect(200);
        assert_eq!(response["messages"][0]["payload"], "delivered");
        assert!(client.is_closed());
    });
}

#[test]
fn connection_gauge_drops_on_close() {
    let count = 300;
    each_builder(|builder| {
        let broker = builder.start();
        let clients: Vec<Client> = (0..count).map(|_| broker.plain_client()).collect();
        eventually("the connection gauge rises", || {
            broker.sample("queen_connections") >= f64::from(count)
        });
        drop(clients);
        eventually("only the scraper is connected", || broker.sample("queen_connections") <= 1.0);
    });
}

//! Resident memory stays within a small multiple of the accounted bytes.

use std::time::Duration;

use serde_json::{Value, json};

use crate::support::{Broker, BrokerBuilder, Client, Response, Setup, eventually_within};

const MIB: u64 = 1024 * 1024;

/// Starts a broker whose allocator returns freed pages at once, so that RSS measures live memory
/// and does not depend on jemalloc's decay timers.
fn start_with_limit(setup: Setup, max_bytes: u64) -> Broker {
    BrokerBuilder::new(setup)
        .set(
            "_RJEM_MALLOC_CONF",
            "background_thread:false,dirty_decay_ms:0,muzzy_decay_ms:0,thp:never",
        )
        .set("QUEEN_EPHEMERAL_MAX_BYTES", max_bytes)
        .set("QUEEN_EPHEMERAL_QUEUE_MAX_BYTES", 64 * MIB)
        .set("QUEEN_EPHEMERAL_QUEUE_MAX_LENGTH", 10_000_000)
        .start()
}

fn start_broker(setup: Setup) -> Broker {
    start_with_limit(setup, 64 * MIB)
}

fn rss_growth(broker: &Broker, before: u64) -> u64 {
    broker.resident_bytes().saturating_sub(before)
}

#[test]
#[ignore = "slow"]
fn small_payloads_cost_small_multiple() {
    for &setup in Setup::all() {
        eprintln!("on {setup:?}");
        let broker = start_broker(setup);
        let queue = broker.queue("small-payloads");
        let batch: Vec<Value> = (0..1_000).map(|_| json!("p".repeat(98))).collect();
        queue.push(&batch);
        queue.reset();
        let before = broker.resident_bytes();
        while queue.held().1 < 32 * MIB {
            for _ in 0..20 {
                queue.push(&batch);
            }
        }
        let counted = queue.held().1;
        let rss_growth = rss_growth(&broker, before);
        assert!(
            rss_growth < 3 * counted,
            "RSS grew by {rss_growth} bytes for {counted} payload bytes"
        );
    }
}

#[test]
#[ignore = "slow"]
fn retained_message_does_not_retain_its_request_body() {
    for &setup in Setup::all() {
        eprintln!("on {setup:?}");
        let broker = start_broker(setup);
        let queue = broker.queue("kept-bodies");
        let batch: Vec<Value> = (0..500).map(|_| json!("b".repeat(2_000))).collect();
        let before = broker.resident_bytes();
        for _ in 0..200 {
            queue.push(&batch);
            let popped = queue.pop("batch=500&group=g");
            queue.ack(Some("g"), &popped[1..]);
        }
        assert_eq!(queue.held().0, 200, "one of each push is held");
        // Of the 200 MB pushed, 4 MiB may linger. I/O buffers and per-core arenas take the rest.
        let limit = (40 + 8 * u64::from(setup.shards)) * MIB;
        eventually_within(Duration::from_secs(20), "the bodies are freed", || {
            rss_growth(&broker, before) < limit
        });
    }
}

#[test]
#[ignore = "slow"]
fn unacked_message_does_not_retain_its_chunk() {
    let broker = start_broker(Setup::all()[0]);
    let queue = broker.queue("kept-chunks");
    queue.configure(json!({"leaseSeconds": 3_600}));
    let batch = vec![json!("b".repeat(250)); 3_000];
    let before = broker.resident_bytes();
    for _ in 0..150 {
        queue.push(&batch);
        let popped = queue.pop("batch=3000&group=g").into_iter().enumerate();
        let acked = popped.filter(|(index, _)| index % 30 != 0).map(|(_, message)| message);
        queue.ack(Some("g"), &Vec::from_iter(acked));
    }
    assert_eq!(queue.held().0, 15_000);
    // They have 4 MB, and their chunks had 113 MB.
    eventually_within(Duration::from_secs(20), "the chunks are repacked", || {
        rss_growth(&broker, before) < 50 * MIB
    });
}

#[test]
#[ignore = "slow"]
fn memory_is_reused_when_messages_come_and_go() {
    for &setup in Setup::all() {
        eprintln!("on {setup:?}");
        let broker = start_broker(setup);
        let queue = broker.queue("come-and-go");
        let batch: Vec<Value> = (0..1_000).map(|_| json!("c".repeat(998))).collect();
        let round = || {
            for _ in 0..16 {
                queue.push(&batch);
            }
            for _ in 0..16 {
                queue.pop("batch=1000&autoAck=true");
            }
        };
        round();
        round();
        let before = broker.resident_bytes();
        for _ in 0..8 {
            round();
        }
        // A leak of the payloads would add 128 MB.
        eventually_within(Duration::from_secs(20), "the payloads are freed", || {
            rss_growth(&broker, before) < 24 * MIB
        });
    }
}

#[test]
fn body_limit_is_enforced_before_reading() {
    for &setup in Setup::all() {
        eprintln!("on {setup:?}");
        let broker = start_broker(setup);
        let queue = broker.queue("large-body");
        let large = json!("L".repeat(48 * 1024 * 1024));
        queue.push(std::slice::from_ref(&large));
        let received = queue.pop_one("autoAck=true");
        assert!(received.payload == large, "the payload came back changed");

        let mut client = broker.client();
        let head = format!(
            "POST /api/v1/ephemeral/push HTTP/1.1\r\nhost: x\r\ncontent-length: {}\r\n\r\n",
            64 * MIB + 1
        );
        client.send_raw(head.as_bytes());
        assert_eq!(client.read().status, 413);
        assert!(client.is_closed());
    }
}

#[test]
fn overhead_counts_towards_the_broker_limit() {
    const LIMIT: u64 = 8 * MIB;
    fn pushes(
        client: &mut Client,
        count: u64,
        messages: usize,
        target: impl Fn(u64) -> (u64, u64),
    ) -> Vec<Response> {
        let push = |(queue, partition)| json!({"queue": format!("q{queue}"), "partition": format!("p{partition}"), "messages": vec![json!({"payload": 1}); messages]});
        client.try_push_all(&Vec::from_iter((0..count).map(target).map(push)))
    }
    fn pop(client: &mut Client, group: u64, batch: u64) -> Vec<Response> {
        vec![client.get(&format!("/api/v1/ephemeral/pop?queue=q0&group=g{group}&batch={batch}"))]
    }
    /// Sends one round of requests.
    type Case = (&'static str, fn(&mut Client, u64) -> Vec<Response>);
    let cases: [Case; 5] = [
        ("messages", |client, _| pushes(client, 1, 2_000, |_| (0, 0))),
        ("partitions", |client, round| pushes(client, 200, 1, |index| (0, round * 200 + index))),
        ("queues", |client, round| pushes(client, 200, 1, |index| (round * 200 + index, 0))),
        ("groups", |client, round| match round {
            0 => pushes(client, 1_000, 1, |index| (0, index)),
            _ => pop(client, round, 1),
        }),
        ("leases", |client, round| match round {
            0 => pushes(client, 1, 2_000, |_| (0, 0)),
            _ => pop(client, round, 2_000),
        }),
    ];
    for (name, send) in cases {
        let broker = start_with_limit(Setup::all()[0], LIMIT);
        let mut client = broker.client();
        // Loads the code and the buffers, which are not part of the limit.
        pushes(&mut client, 1, 1, |_| (0, 0))[0].expect(201);
        let before = broker.resident_bytes();
        let mut responses = (0..1_000).flat_map(|round| send(&mut client, round));
        let rejection = responses.find(|response| response.status >= 400).expect(name).text();
        assert!(rejection.contains("QUEEN_EPHEMERAL_MAX_BYTES"), "{name}: {rejection}");
        eventually_within(Duration::from_secs(20), name, || {
            rss_growth(&broker, before) < 3 * LIMIT
        });
        let queue = broker.queue_named("q0");
        match name {
            "messages" => while !queue.pop("autoAck=true&batch=10000").is_empty() {},
            "queues" => {
                (0..500).for_each(|index| _ = broker.queue_named(&format!("q{index}")).delete())
            }
            _ => _ = queue.delete(),
        }
        queue.push(&[json!(1)]);
        queue.pop_one("");
    }
}

#[test]
#[ignore = "slow"]
fn parsing_costs_a_small_multiple_of_the_body() {
    const BODY_BYTES: usize = 8 << 20;
    let list = |element: &str, count: usize| vec![element; count].join(",");
    let push = format!(r#"{{"type":"push","items":[{}]}}"#, list("{}", 10_000));
    let broker = start_broker(Setup::all()[0]);
    let before = broker.peak_resident_bytes();
    for (path, template, element) in [
        ("/api/v1/transaction", r#"{"operations":[$]}"#, &*push),
        ("/api/v1/transaction", r#"{"requiredLeases":[$]}"#, r#""a""#),
        ("/api/v1/ephemeral/push", r#"{"messages":[$]}"#, r#"{"payload":1}"#),
        ("/api/v1/ephemeral/ack", r#"{"acks":[$]}"#, r#"{"id":""}"#),
        ("/api/v1/partitions/changed", r#"{"entries":[$]}"#, r#"{"queue":"q"}"#),
        ("/api/v1/fetch", r#"{"entries":[{"partition":[$]}]}"#, "0"),
        ("/api/v1/traces", r#"{"traceNames":[$]}"#, r#""a""#),
        ("/streams/v1/claim", r#"{"partition_ids":[$]}"#, r#""1""#),
        // A type error quotes each of these bytes as six.
        ("/api/v1/push", r#"{"items":"$"}"#, "\x7f\x7f\x7f"),
        ("/api/v1/fetch", r#"{"maxBytes":"$"}"#, "\x7f\x7f\x7f"),
        ("/api/v1/kv", r#"["$"]"#, "\x7f\x7f\x7f"),
    ] {
        let body = template.replace('$', &list(element, BODY_BYTES / (element.len() + 1)));
        assert_eq!(broker.client().post_raw(path, body.as_bytes()).status, 400);
        let growth = broker.peak_resident_bytes() - before;
        assert!(growth < 4 * BODY_BYTES as u64, "{template}: {growth} bytes");
    }
}

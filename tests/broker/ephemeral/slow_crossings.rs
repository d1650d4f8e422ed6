//! A connection expects another shard to answer within microseconds. These tests make that wait long.

use std::io::Write;
use std::time::{Duration, Instant};

use queen_ephemeral::routing;
use queen_types::limits::{CONNECTION_BYTES, PIPELINE_REQUESTS_MAX, REQUEST_CHANNEL_SLOTS};
use queen_types::{DEADLINE_RESOLUTION_MS, DEFAULT_PARTITION, TenantId};
use serde_json::{Value, json};

use crate::ephemeral::UNTIL_WOKEN;
use crate::support::poll::sleep;
use crate::support::queue::{metrics_sample, payloads};
use crate::support::setup::in_parallel;
use crate::support::tls::Certificate;
use crate::support::{
    Broker, BrokerBuilder, Client, Hold, Message, Queue, Setup, eventually, unique,
};

const PUSH: &str = "/api/v1/ephemeral/push";
const ACK: &str = "/api/v1/ephemeral/ack";
const CONNECTION_BUFFERS: &str = r#"queen_core_connection_buffer_bytes{core="0"}"#;
const FRAMES_SENT: &str = r#"queen_core_hops_total{core="0"}"#;

const SHARDS: u16 = 3;
/// The shard of all connections, one that keeps running, and the one that the tests hold.
const OWN: u16 = 0;
const FREE: u16 = 1;
const HELD: u16 = 2;

/// The reason that a push takes long.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Delay {
    /// Its partition is on the held shard.
    HeldOwner,
    /// It is blocked on the free shard, because its queue is full of expired messages on the held one.
    BlockedPush,
}

const DELAYS: [Delay; 2] = [Delay::HeldOwner, Delay::BlockedPush];

struct Rig {
    broker: Broker,
    delay: Delay,
    has_tls: bool,
    /// Usable while the shard is held, unlike a [`Queue`].
    observer: Client,
}

/// Runs `test` with each delay, on each driver and with TLS.
fn each_rig(delays: &[Delay], settings: &[(&str, usize)], test: impl Fn(&mut Rig) + Sync) {
    let certificate = Certificate::new();
    let plain = Setup::each_driver_with(SHARDS).into_iter().map(|setup| (setup, false));
    let transports = plain.chain([(Setup::with_shards(SHARDS), true)]);
    let cases =
        transports.flat_map(|transport| delays.iter().map(move |&delay| (transport, delay)));
    in_parallel(&Vec::from_iter(cases), |&((setup, has_tls), delay)| {
        let mut builder = BrokerBuilder::new(setup);
        if has_tls {
            builder = builder.with_tls(&certificate);
        }
        for (name, value) in settings {
            builder = builder.set(name, value);
        }
        let broker = builder.start();
        let observer = broker.cores().take(OWN.into());
        test(&mut Rig { broker, delay, has_tls, observer });
    });
}

impl Rig {
    /// Must not be called during a [`Hold`], because the new connection could go to that shard.
    fn client(&self) -> Client {
        self.broker.cores().take(OWN.into())
    }

    fn queue_on(&self, shard: u16) -> Queue {
        let mut names = std::iter::repeat_with(|| unique("q"));
        let name = names.find(|name| owner(name, DEFAULT_PARTITION) == shard).unwrap();
        self.broker.queue_named(&name)
    }

    /// Holds the shard, and returns a push that waits for it.
    fn hold(&self) -> (Hold, Vec<u8>) {
        if self.delay == Delay::HeldOwner {
            return (self.broker.hold_shard(HELD), self.push(&self.queue_on(HELD), json!("slow")));
        }
        let mut ttl = Duration::from_millis(200);
        loop {
            let queue = self.queue_on(FREE);
            queue.configure(json!({"maxLength": 1, "ttlMs": ttl.as_millis() as u64}));
            let started = Instant::now();
            queue.push_to(&partition_on(&queue, HELD), &[json!("expires")]);
            let hold = self.broker.hold_shard(HELD);
            // Otherwise the shard may have removed the message. Deadlines are rounded down.
            if started.elapsed() + Duration::from_millis(DEADLINE_RESOLUTION_MS + 1) < ttl {
                sleep(ttl);
                return (hold, self.push(&queue, json!("slow")));
            }
            ttl *= 2;
        }
    }

    /// Reads the response to the push of [`Self::hold`].
    #[track_caller]
    fn expect_slow_push(&self, client: &mut Client) {
        let response = client.read();
        if self.delay == Delay::BlockedPush && response.status != 201 {
            response.assert_error(429, "overloaded");
        } else {
            assert_eq!(response.expect(201)["pushed"], 1);
        }
    }

    fn post(&self, target: &str, body: Value) -> Vec<u8> {
        self.observer.request_bytes("POST", target, Some(body.to_string().as_bytes()))
    }

    fn push(&self, queue: &Queue, payload: Value) -> Vec<u8> {
        self.post(PUSH, json!({"queue": queue.name, "messages": [{"payload": payload}]}))
    }

    fn pop(&self, queue: &Queue, query: &str) -> Vec<u8> {
        self.observer.request_bytes("GET", &queue.pop_target(query), None)
    }

    fn ack(&self, queue: &Queue, ids: &[String]) -> Vec<u8> {
        let acks = Vec::from_iter(ids.iter().map(|id| json!({"id": id})));
        self.post(ACK, json!({"queue": queue.name, "acks": acks}))
    }

    fn sample(&mut self, name: &str) -> usize {
        metrics_sample(&self.observer.get("/metrics/prometheus").text(), name) as usize
    }

    /// Sends requests in one write, and returns once they have caused a frame each.
    fn send_across(&mut self, client: &mut Client, requests: &[Vec<u8>]) {
        let expected = self.sample(FRAMES_SENT) + requests.len();
        client.send_raw(&requests.concat());
        eventually("the requests have left their shard", || self.sample(FRAMES_SENT) >= expected);
    }

    /// Returns once a long poll has created `queue`, and is no longer waiting.
    fn wait_until_poll_has_ended(&mut self, queue: &Queue) {
        let target = format!("/api/v1/ephemeral/queues/{}/depth", queue.name);
        eventually("the long poll has ended", || self.observer.get(&target).json()["waiting"] == 0);
    }
}

fn owner(queue: &str, partition: &str) -> u16 {
    routing::owner(TenantId::DEFAULT, queue, partition, SHARDS)
}

fn partition_on(queue: &Queue, shard: u16) -> String {
    (0..).map(|number| format!("p{number}")).find(|name| owner(&queue.name, name) == shard).unwrap()
}

/// Leases a message on each of these shards, and returns their ids.
fn lease_on(queue: &Queue, shards: &[u16]) -> Vec<String> {
    let lease = |&shard: &u16| {
        let partition = partition_on(queue, shard);
        queue.push_to(&partition, &[json!(shard)]);
        queue.pop_one(&format!("partition={partition}")).id
    };
    shards.iter().map(lease).collect()
}

#[test]
fn each_request_is_answered_once_and_in_order() {
    each_rig(&DELAYS, &[], |rig| {
        let (searched, acked, local) = (rig.queue_on(FREE), rig.queue_on(FREE), rig.queue_on(OWN));
        searched.push_to(&partition_on(&searched, HELD), &[json!("found")]);
        let mut ids = lease_on(&acked, &[HELD, OWN, FREE, HELD]);
        ids.insert(1, "malformed".to_owned());
        let mut client = rig.client();

        let (hold, slow_push) = rig.hold();
        rig.send_across(&mut client, &[slow_push]);
        client.send_raw(&[rig.pop(&searched, ""), rig.ack(&acked, &ids)].concat());
        client.send_raw(&rig.push(&local, json!("later")));
        client.send_raw(&rig.pop(&local, "batch=10"));
        drop(hold);

        rig.expect_slow_push(&mut client);
        assert_eq!(payloads(&Message::all(&client.read())), ["found"]);
        let outcomes = ["acked", "unknown", "acked", "acked", "acked"];
        let results = ids.iter().zip(outcomes).map(|(id, it)| json!({"id": id, "outcome": it}));
        assert_eq!(client.read().expect(200)["results"], Value::from_iter(results));
        client.read().expect(201);
        assert_eq!(payloads(&Message::all(&client.read())), ["later"]);
        client.shutdown_write();
        assert!(client.is_closed());
    });
}

#[test]
fn requests_before_a_half_close_are_answered() {
    each_rig(&DELAYS, &[], |rig| {
        let remote = rig.queue_on(FREE);
        let mut client = rig.client();
        let (hold, slow_push) = rig.hold();
        rig.send_across(&mut client, &[slow_push, rig.push(&remote, json!(1))]);
        client.send_raw(&rig.pop(&remote, "autoAck=true"));
        client.shutdown_write();
        let popped = r#"queen_ephemeral_messages_total{verb="popped"}"#;
        // A blocked push ends by itself, at its timeout.
        assert!(rig.sample(popped) == 0 || rig.delay == Delay::BlockedPush, "the pop ran early");
        drop(hold);
        rig.expect_slow_push(&mut client);
        client.read().expect(201);
        assert_eq!(payloads(&Message::all(&client.read())), [1]);
        assert!(client.is_closed());
    });
}

/// How a client gives up.
#[derive(Clone, Copy, Debug)]
enum Exit {
    /// FIN. The reset with which a closed socket answers data is delayed, so writes still succeed.
    Close,
    Reset,
    /// With TLS, a `close_notify` whose sender waits for the broker's before it sends FIN.
    CloseNotify,
}

impl Exit {
    /// Returns the socket, which must stay open.
    fn perform(self, client: Client) -> std::net::TcpStream {
        let (mut stream, _) = client.into_parts();
        match self {
            Exit::Close => stream.socket.shutdown(std::net::Shutdown::Write).unwrap(),
            Exit::Reset => crate::support::client::reset(&stream.socket),
            Exit::CloseNotify => {
                stream.tls.as_mut().expect("uses TLS").send_close_notify();
                stream.write(&[]).map(drop).unwrap();
            }
        }
        stream.socket
    }
}

/// Sends a pop, then a long poll and `further_input` during the wait, and leaves.
fn check_pops_of_leaving_client(
    rig: &mut Rig,
    exit: Exit,
    [first, second]: [&str; 2],
    further_input: &[u8],
) {
    let popped = rig.queue_on(HELD);
    let polled = rig.queue_on(OWN);
    popped.push(&[json!("first")]);
    let mut client = rig.client();
    let hold = rig.broker.hold_shard(HELD);
    rig.send_across(&mut client, &[rig.pop(&popped, &format!("group=g&{first}"))]);
    client.send_raw(&rig.pop(&polled, &format!("group=g&{UNTIL_WOKEN}&{second}")));
    client.send_raw(further_input);
    let _socket = exit.perform(client);
    rig.wait_until_poll_has_ended(&polled);
    let push = rig.push(&polled, json!("second"));
    rig.observer.send_raw(&push);
    rig.observer.read().expect(201);
    drop(hold);
    for (queue, payload) in [(&popped, "first"), (&polled, "second")] {
        // This pop uses the same channel as the client's, and so runs after it.
        let message = rig.observer.get(&queue.pop_target("group=g&wait=true&timeout=20000"));
        let [message] = &Message::all(&message)[..] else { panic!("{exit:?}: {payload} is lost") };
        assert_eq!((&message.payload, message.attempts), (&json!(payload), 1), "{exit:?}");
    }
}

#[test]
fn long_poll_and_close_during_the_wait_lose_nothing() {
    each_rig(&[Delay::HeldOwner], &[], |rig| {
        let exits = [Exit::Close, Exit::Reset].into_iter();
        for exit in exits.chain(rig.has_tls.then_some(Exit::CloseNotify)) {
            for modes in [["autoAck=true", "autoAck=false"], ["autoAck=false", "autoAck=true"]] {
                check_pops_of_leaving_client(rig, exit, modes, b"");
            }
        }
    });
}

/// The FIN reaches the broker only if it reads the input that has filled its receive window.
#[test]
fn close_behind_a_large_request_loses_nothing() {
    each_rig(&[Delay::HeldOwner], &[], |rig| {
        let push = rig.push(&rig.queue_on(OWN), json!("x".repeat(500_000)));
        check_pops_of_leaving_client(rig, Exit::Close, ["autoAck=true"; 2], &push);
    });
}

#[test]
fn close_during_the_wait_ends_a_long_poll_on_another_shard() {
    each_rig(&[Delay::HeldOwner], &[], |rig| {
        let (slow, polled) = (rig.queue_on(HELD), rig.queue_on(FREE));
        let mut client = rig.client();
        let hold = rig.broker.hold_shard(HELD);
        rig.send_across(&mut client, &[rig.pop(&slow, "")]);
        client.send_raw(&rig.pop(&polled, &format!("group=g&autoAck=true&{UNTIL_WOKEN}")));
        let _socket = Exit::Close.perform(client);
        rig.wait_until_poll_has_ended(&polled);
        drop(hold);
        polled.push(&[json!("kept")]);
        assert_eq!(polled.pop_one("group=g").attempts, 1);
    });
}

#[test]
fn clients_that_give_up_free_their_buffers_or_connections() {
    const CLIENTS: usize = 8;
    each_rig(&[Delay::HeldOwner], &[], |rig| {
        let mut clients = [(); CLIENTS].map(|()| rig.client());
        // Without TLS, a request of this size makes the connection switch to a read buffer of 64 KiB.
        let large_bytes = if rig.has_tls { 0 } else { CLIENTS * (32 << 10) };
        let push = rig.push(&rig.queue_on(HELD), json!("x".repeat(6_000)));
        for client in &mut clients {
            client.send_raw(&push);
            client.read().expect(201);
        }
        let _hold = rig.hold();
        for client in &mut clients {
            rig.send_across(client, std::slice::from_ref(&push));
        }
        let (kept_bytes, open) = (rig.sample(CONNECTION_BUFFERS), rig.sample("queen_connections"));
        assert!(kept_bytes >= large_bytes, "only {kept_bytes} bytes are charged");

        let mut exits = [Exit::Close, Exit::Reset].into_iter().cycle();
        let _sockets = clients.map(|client| exits.next().unwrap().perform(client));
        eventually("the buffers are freed", || {
            rig.sample(CONNECTION_BUFFERS) <= kept_bytes - large_bytes
        });
        eventually("the reset connections are closed", || {
            rig.sample("queen_connections") <= open - CLIENTS / 2
        });
    });
}

#[test]
fn oversized_batch_is_answered_while_the_oldest_message_is_on_a_held_shard() {
    each_rig(&[Delay::HeldOwner], &[], |rig| {
        let (queue, bystander) = (rig.queue_on(FREE), rig.queue_on(FREE));
        queue.configure(json!({"maxLength": 2, "policy": "dropOldest"}));
        queue.push_to(&partition_on(&queue, HELD), &[json!("oldest")]);
        let messages = Vec::from_iter((0..100).map(|number| json!({"payload": number})));
        let batch = |queue: &Queue| json!({"queue": queue.name, "messages": messages});
        let mut client = rig.client();

        let hold = rig.broker.hold_shard(HELD);
        assert_eq!(client.post(PUSH, &batch(&queue)).expect(201)["pushed"], 100);
        client.post(PUSH, &batch(&queue)).assert_error(429, "overloaded");
        client.post(PUSH, &batch(&bystander)).expect(201);
        drop(hold);
        eventually("the eviction ends", || queue.drops("bounds") == 99);
        assert_eq!(queue.pop_payloads("batch=9"), [98, 99]);
    });
}

#[test]
#[ignore = "slow"]
fn thousands_of_waiting_connections_stay_within_the_memory_bound() {
    const CLIENTS: usize = 2_000;
    const BUDGET_BYTES: usize = 12 << 20;
    // The first connections are idle until the last is ready, which can take minutes in a debug build.
    let settings =
        [("QUEEN_CONNECTION_BUFFER_BYTES", BUDGET_BYTES), ("QUEEN_IDLE_TIMEOUT_MS", 3_600_000)];
    each_rig(&[Delay::HeldOwner], &settings, |rig| {
        let queue = rig.queue_on(HELD);
        queue.configure(json!({"maxLength": 10, "policy": "dropOldest"}));
        let push = rig.push(&queue, json!("x".repeat(6_000)));
        let before = rig.broker.resident_bytes() as usize;
        // Each connection fills as large a read buffer as it can get.
        let mut clients = Vec::from_iter((0..CLIENTS).map(|_| {
            let mut client = rig.broker.plain_client();
            client.send_raw(&push.repeat(12));
            (0..12).for_each(|_| _ = client.read().expect(201));
            client
        }));
        let hold = rig.hold();
        clients.iter_mut().for_each(|client| client.send_raw(&push));
        let mut last = 0;
        eventually("no more requests start", || {
            std::mem::replace(&mut last, rig.sample(FRAMES_SENT)) == last
        });
        let growth = (rig.broker.resident_bytes() as usize).saturating_sub(before);
        // See "Worst case" in docs/internals/limits.md.
        let client_bytes = CONNECTION_BYTES + if rig.has_tls { 64 << 10 } else { 0 };
        assert!(growth < CLIENTS * client_bytes + BUDGET_BYTES, "grew by {growth} bytes");
        assert!(rig.sample(CONNECTION_BUFFERS) <= BUDGET_BYTES);
        drop(hold);
        clients.iter_mut().for_each(|client| _ = client.read().expect(201));
    });
}

#[test]
fn requests_for_a_stalled_shard_are_rejected() {
    const FILLERS: usize = REQUEST_CHANNEL_SLOTS / PIPELINE_REQUESTS_MAX;
    each_rig(&[Delay::HeldOwner], &[], |rig| {
        let queue = rig.queue_on(HELD);
        let ids = lease_on(&queue, &[HELD, FREE]);
        let mut fillers = [(); FILLERS].map(|()| rig.client());
        let mut client = rig.client();
        // Pushes with a TTL are not joined, so each takes a slot.
        let push = json!({"queue": queue.name, "ttlMs": 600_000, "messages": [{"payload": 1}]});
        let push = rig.post(PUSH, push);
        let hold = rig.broker.hold_shard(HELD);
        for filler in &mut fillers {
            // The stall is noticed only if the requests that arrive during a wait fill the channel.
            rig.send_across(filler, std::slice::from_ref(&push));
            rig.send_across(filler, &vec![push.clone(); PIPELINE_REQUESTS_MAX - 1]);
        }
        let requests =
            [push, rig.pop(&queue, ""), rig.ack(&queue, &ids[..1]), rig.ack(&queue, &ids)];
        // The first request waits for the full channel, and the later ones are rejected at once.
        for _ in 0..2 {
            client.send_raw(&requests.concat());
            requests.iter().for_each(|_| client.read().assert_error(429, "overloaded"));
        }
        drop(hold);
        for filler in &mut fillers {
            (0..PIPELINE_REQUESTS_MAX).for_each(|_| rig.expect_slow_push(filler));
        }
    });
}

#[test]
fn pause_rejects_requests_on_their_way() {
    each_rig(&[Delay::HeldOwner], &[], |rig| {
        let queue = rig.queue_on(HELD);
        let ids = lease_on(&queue, &[HELD, FREE]);
        let mut clients = [(); 4].map(|()| rig.client());
        let (hold, push) = rig.hold();
        let requests =
            [push, rig.pop(&queue, ""), rig.ack(&queue, &ids[..1]), rig.ack(&queue, &ids)];
        for (client, request) in clients.iter_mut().zip(requests) {
            rig.send_across(client, &[request]);
        }
        rig.observer.post("/api/v1/system/ephemeral", &json!({"enabled": false})).expect(200);
        drop(hold);
        clients.iter_mut().for_each(|client| client.read().assert_error(503, "ephemeral_disabled"));
    });
}

#[test]
fn shutdown_answers_the_requests_that_arrived_during_the_wait() {
    // Shutdown first waits this long for the held shard to report that it has no calls.
    each_rig(&DELAYS, &[("QUEEN_DRAIN_TIMEOUT_MS", 50)], |rig| {
        let remote = rig.queue_on(FREE);
        let (mut client, mut idle) = (rig.client(), rig.client());
        let (hold, slow_push) = rig.hold();
        rig.send_across(&mut client, &[slow_push]);
        rig.send_across(&mut client, &[rig.push(&remote, json!(1))]);
        rig.broker.send_sigterm();
        assert!(idle.is_closed(), "the shard has begun to stop");
        drop(hold);
        rig.expect_slow_push(&mut client);
        client.read().expect(201);
        assert!(client.is_closed());
        drop(client);
        assert!(rig.broker.wait_for_exit().success());
    });
}

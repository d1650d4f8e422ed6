//! Limits and accounting stay exact with concurrent producers and consumers on all cores.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread;

use bytes::Bytes;
use queen_ephemeral::registry::{QueueRegistry, RegistryConfig};
use queen_ephemeral::shard::{Effect, Shard, ShardSettings};
use queen_ephemeral::types::{
    Command, Configure, Incarnation, Policy, Push, Pushed, QueueOptions, Reply,
};
use queen_types::{MonoTime, PartitionName, QueueName, RequestError, RequestId, TenantId};
use serde_json::{Value, json};

use crate::support::{Broker, Client, Message, Queue, Response, each_builder, each_setup, encode};

const PRODUCERS: u64 = 8;
const PUSHES: u64 = 120;
const CONSUMERS: u64 = 2;
const PARTITIONS: u64 = 8;

const PAYLOAD_BYTES: u64 = 10;

/// Totals observed by the clients.
#[derive(Default)]
struct Totals {
    pushed: AtomicU64,
    rejected: AtomicU64,
    popped: AtomicU64,
}

impl Totals {
    fn pushed(&self) -> u64 {
        self.pushed.load(Ordering::Relaxed)
    }

    fn popped(&self) -> u64 {
        self.popped.load(Ordering::Relaxed)
    }
}

/// Spawns `count` threads, each with its own connection, spread over the cores.
fn spawn_clients<'scope, 'env>(
    scope: &'scope thread::Scope<'scope, 'env>,
    (count, broker): (u64, &'env Broker),
    work: impl Fn(u64, &mut Client) + Clone + Send + 'scope,
) -> Vec<thread::ScopedJoinHandle<'scope, ()>> {
    let threads = (0..count).map(|number| {
        let work = work.clone();
        scope.spawn(move || work(number, &mut broker.client()))
    });
    threads.collect()
}

fn join(threads: Vec<thread::ScopedJoinHandle<'_, ()>>) {
    for thread in threads {
        thread.join().expect("client thread");
    }
}

/// Pushes batches of one to five messages, rotating through the partitions.
fn produce(
    client: &mut Client,
    (queue, number): (&str, u64),
    allowed_errors: &[&str],
    totals: &Totals,
) {
    for push in 0..PUSHES {
        let count = 1 + (number + push) % 5;
        let messages: Vec<Value> = (0..count).map(|_| json!({"payload": "12345678"})).collect();
        let partition = format!("p{}", (number + push * 3) % PARTITIONS);
        let body = json!({"queue": queue, "partition": partition, "messages": messages});
        let response = client.post("/api/v1/ephemeral/push", &body);
        if response.status == 201 {
            totals.pushed.fetch_add(count, Ordering::Relaxed);
        } else {
            assert_error_code_in(&response, allowed_errors);
            totals.rejected.fetch_add(1, Ordering::Relaxed);
        }
    }
}

fn assert_error_code_in(response: &Response, codes: &[&str]) {
    let body = response.json();
    let code = body["code"].as_str().expect("code");
    assert!(codes.contains(&code), "{} {body}", response.status);
}

/// Pops until `stop` is set, alternating between a named partition and any partition.
fn consume(client: &mut Client, (queue, number): (&str, u64), stop: &AtomicBool, totals: &Totals) {
    let queue = encode(queue);
    let mut iteration = number;
    while !stop.load(Ordering::Relaxed) {
        iteration += 1;
        let partition = match iteration % 2 {
            0 => String::new(),
            _ => format!("&partition=p{}", (iteration / 2) % PARTITIONS),
        };
        let target = format!("/api/v1/ephemeral/pop?queue={queue}{partition}&batch=3&autoAck=true");
        let received = Message::all(&client.get(&target)).len();
        totals.popped.fetch_add(received as u64, Ordering::Relaxed);
    }
}

/// Asserts, until `stop` is set, that the listing and depth never exceed the limits.
fn sample(client: &mut Client, name: &str, (length_max, bytes_max): (u64, u64), stop: &AtomicBool) {
    let list = format!("/api/v1/ephemeral/queues?prefix={}", encode(name));
    let depth = format!("/api/v1/ephemeral/queues/{}/depth", encode(name));
    while !stop.load(Ordering::Relaxed) {
        let row = client.get(&list).expect(200)["queues"][0].clone();
        let within = |key: &str, limit: u64| row[key].as_u64().is_some_and(|held| held <= limit);
        assert!(within("depth", length_max), "{row}");
        assert!(within("bytes", bytes_max), "{row}");
        let depth = client.get(&depth).expect(200);
        assert!(depth["bytes"].as_u64().is_some_and(|held| held <= bytes_max), "{depth}");
    }
}

struct Case {
    name: &'static str,
    options: Value,
    length_max: u64,
    bytes_max: u64,
    /// Whether consumers run alongside the producers.
    consumed: bool,
}

/// Runs producers, consumers and a sampler concurrently, then checks the totals.
fn assert_exact(broker: &Broker, case: &Case) {
    let queue = broker.queue(case.name);
    queue.configure(case.options.clone());
    let totals = Totals::default();
    let (stop, name) = (AtomicBool::new(false), queue.name.as_str());
    let allowed_errors: &[&str] = match case.options["policy"].as_str() {
        Some("dropOldest") => &[],
        _ => &["queue_full"],
    };
    thread::scope(|scope| {
        let (totals, stop) = (&totals, &stop);
        // With `dropOldest`, the pushes that wait for their replies may exceed the limits.
        let excess = if case.options["policy"] == "reject" { 0 } else { PRODUCERS * 5 };
        let caps = (
            case.length_max.saturating_add(excess),
            case.bytes_max.saturating_add(excess * PAYLOAD_BYTES),
        );
        let producers = spawn_clients(scope, (PRODUCERS, broker), move |number, client| {
            produce(client, (name, number), allowed_errors, totals);
        });
        let consumers = spawn_clients(
            scope,
            (if case.consumed { CONSUMERS } else { 0 }, broker),
            move |number, client| consume(client, (name, number), stop, totals),
        );
        let sampler =
            spawn_clients(scope, (1, broker), move |_, client| sample(client, name, caps, stop));
        let done = thread::Builder::new().spawn_scoped(scope, move || {
            join(producers);
        });
        let outcome = done.expect("spawn thread").join();
        stop.store(true, Ordering::Relaxed);
        join(consumers);
        join(sampler);
        outcome.expect("producer threads");
    });
    assert_accounting(&queue, case, &totals);
}

fn assert_accounting(queue: &Queue, case: &Case, totals: &Totals) {
    let (held, bytes) = queue.held();
    let dropped = queue.drops("bounds");
    assert_eq!(totals.pushed(), held + totals.popped() + dropped);
    assert_eq!(bytes, held * PAYLOAD_BYTES);
    assert_eq!(queue.depth()["pending"], held);
    let limit = case.length_max.min(case.bytes_max / PAYLOAD_BYTES);
    assert!(held <= limit);
    if !case.consumed {
        // All remaining capacity must be usable.
        while queue.held().0 < limit {
            queue.push_to("p0", &[json!("12345678")]);
        }
        assert!(
            dropped > 0 || totals.rejected.load(Ordering::Relaxed) > 0,
            "the limit was never reached"
        );
    }
    let before = queue.held().0;
    let more = queue.try_push(Some("p1"), &[json!("12345678")]);
    if before == limit && case.options["policy"] == "reject" {
        more.assert_error(429, "queue_full");
    } else {
        more.expect(201);
    }
    let held = queue.held().0;
    assert!(held <= limit);
    assert_eq!(queue.reset(), held);
    assert_eq!(queue.held(), (0, 0));
    assert_eq!(queue.depth()["pending"], 0);
    queue.push_to("p2", &[json!(1)]);
    assert_eq!(queue.delete(), (true, true));
}

fn each_policy(name: &'static str, options: Value, (length_max, bytes_max): (u64, u64)) {
    each_builder(|builder| {
        let broker = builder.start();
        for policy in ["reject", "dropOldest"] {
            for consumed in [false, true] {
                let mut options = options.clone();
                options["policy"] = json!(policy);
                let case = Case { name, options, length_max, bytes_max, consumed };
                assert_exact(&broker, &case);
                assert_eq!(broker.sample("queen_ephemeral_bytes"), 0.0, "{policy} {consumed}");
            }
        }
    });
}

#[test]
fn max_length_is_exact_under_concurrent_pushes() {
    each_policy("crowded-length", json!({"maxLength": 100}), (100, u64::MAX));
}

#[test]
fn max_bytes_is_exact_under_concurrent_pushes() {
    each_policy("crowded-bytes", json!({"maxBytes": 1_000}), (u64::MAX, 1_000));
}

#[test]
fn broker_budget_is_exact_under_concurrent_pushes() {
    const CAP: u64 = 3_000;
    each_builder(|builder| {
        let broker = builder.set("QUEEN_EPHEMERAL_MAX_BYTES", CAP).start();
        let queues = ["full-a", "full-b", "full-c"].map(|name| broker.queue(name));
        for (queue, policy) in queues.iter().zip(["reject", "dropOldest", "reject"]) {
            queue.configure(json!({"policy": policy, "maxBytes": CAP}));
        }
        let names = queues.each_ref().map(|queue| queue.name.clone());
        let totals = Totals::default();
        let stop = AtomicBool::new(false);
        thread::scope(|scope| {
            let (names, totals, stop) = (&names, &totals, &stop);
            let producers = spawn_clients(scope, (PRODUCERS, &broker), move |number, client| {
                let queue = &names[number as usize % names.len()];
                let allowed_errors = ["ephemeral_unavailable", "queue_full", "overloaded"];
                produce(client, (queue, number), &allowed_errors, totals);
            });
            let consumers = spawn_clients(scope, (1, &broker), move |number, client| {
                consume(client, (&names[0], number), stop, totals);
            });
            let sampler = spawn_clients(scope, (1, &broker), move |_, client| {
                while !stop.load(Ordering::Relaxed) {
                    let list = client.get("/api/v1/ephemeral/queues").expect(200);
                    assert!(list["cellBytes"].as_u64().is_some_and(|held| held <= CAP), "{list}");
                }
            });
            let done = scope.spawn(move || join(producers)).join();
            stop.store(true, Ordering::Relaxed);
            join(consumers);
            join(sampler);
            done.expect("producer threads");
        });
        assert!(totals.rejected.load(Ordering::Relaxed) > 0, "the limit was never reached");
        let held: u64 = queues.iter().map(|queue| queue.held().0).sum();
        let dropped: u64 = queues.iter().map(|queue| queue.drops("bounds")).sum();
        assert_eq!(totals.pushed(), held + totals.popped() + dropped);
        let bytes = held * PAYLOAD_BYTES;
        assert_eq!(broker.sample("queen_ephemeral_bytes"), bytes as f64);
        // The remaining capacity is exact to the byte.
        let last = broker.queue("full-last");
        let left = (CAP - bytes) as usize;
        let sized = |bytes: usize| json!("x".repeat(bytes - 2));
        if left > 2 {
            let response = last.try_push(None, &[sized(left + 1)]);
            response.assert_error(503, "ephemeral_unavailable");
            last.push(&[sized(left)]);
        }
        let response = last.try_push(None, &[json!(1)]);
        response.assert_error(503, "ephemeral_unavailable");
        for queue in &queues {
            queue.reset();
        }
        last.delete();
        assert_eq!(broker.sample("queen_ephemeral_bytes"), 0.0);
        last.push(&[sized(CAP as usize)]);
    });
}

#[test]
fn concurrent_delete_and_reset_leak_nothing() {
    each_builder(|builder| {
        let broker = builder.start();
        let queue = broker.queue("come-and-go");
        let name = queue.name.as_str();
        let (totals, stop) = (Totals::default(), AtomicBool::new(false));
        thread::scope(|scope| {
            let (totals, stop) = (&totals, &stop);
            let producers = spawn_clients(scope, (PRODUCERS, &broker), move |number, client| {
                produce(client, (name, number), &["overloaded"], totals);
            });
            let consumers = spawn_clients(scope, (CONSUMERS, &broker), move |number, client| {
                consume(client, (name, number), stop, totals);
            });
            let deleters = spawn_clients(scope, (2, &broker), move |number, client| {
                while !stop.load(Ordering::Relaxed) {
                    if number == 0 {
                        let body = json!({"queue": name});
                        client.post("/api/v1/ephemeral/reset", &body).expect(200);
                    } else {
                        let target = format!("/api/v1/ephemeral/queue/{}", encode(name));
                        client.delete(&target).expect(200);
                    }
                }
            });
            let done = scope.spawn(move || join(producers)).join();
            stop.store(true, Ordering::Relaxed);
            join(consumers);
            join(deleters);
            done.expect("producer threads");
        });
        queue.push_to("p0", &[json!(1)]);
        let (held, bytes) = queue.held();
        assert_eq!(broker.sample("queen_ephemeral_bytes"), bytes as f64);
        assert_eq!(queue.depth()["pending"], held);
        assert_eq!(queue.reset(), held);
        assert_eq!(broker.sample("queen_ephemeral_bytes"), 0.0);
        queue.delete();
        assert_eq!(broker.sample("queen_ephemeral_queues"), 0.0);
    });
}

#[test]
fn competing_consumers_get_each_message_once_in_order() {
    each_setup(|broker| {
        let queue = broker.queue("competing");
        let name = queue.name.as_str();
        let seen: Vec<AtomicU64> = (0..PRODUCERS * PUSHES).map(|_| AtomicU64::new(0)).collect();
        let total = PRODUCERS * PUSHES;
        let popped = AtomicU64::new(0);
        thread::scope(|scope| {
            let (seen, popped) = (&seen, &popped);
            spawn_clients(scope, (PRODUCERS, broker), move |number, client| {
                for push in 0..PUSHES {
                    let body = json!({
                        "queue": name, "partition": format!("p{number}"),
                        "messages": [{"payload": number * PUSHES + push}],
                    });
                    client.post("/api/v1/ephemeral/push", &body).expect(201);
                }
            });
            spawn_clients(scope, (4, broker), move |_, client| {
                let queue = encode(name);
                let target = format!(
                    "/api/v1/ephemeral/pop?queue={queue}&batch=7&autoAck=true&wait=true&timeout=200"
                );
                let mut last = [None; PRODUCERS as usize];
                while popped.load(Ordering::Relaxed) < total {
                    for message in Message::all(&client.get(&target)) {
                        let payload = message.payload.as_u64().expect("numeric value");
                        seen[payload as usize].fetch_add(1, Ordering::Relaxed);
                        popped.fetch_add(1, Ordering::Relaxed);
                        let last = &mut last[(payload / PUSHES) as usize];
                        assert!(last.is_none_or(|last| last < payload), "out of order");
                        *last = Some(payload);
                    }
                }
            });
        });
        assert!(seen.iter().all(|times| times.load(Ordering::Relaxed) == 1));
        assert_eq!(queue.held(), (0, 0));
    });
}

/// Drives one shard with pushes and resets, checking the tenant budget after each push.
fn drive_shard(number: u16, registry: &Arc<QueueRegistry>, policy: Policy) {
    const ROUNDS: u64 = 20_000;
    let settings = ShardSettings {
        incarnation: Incarnation(1),
        shard: number,
        shards: 2,
        ttl_tick_ms: 100,
        linger_ms: 0,
        implicit_idle_ms: 0,
    };
    let mut shard = Shard::new(settings, Arc::clone(registry));
    let name = format!("of-{number}");
    let queue = || QueueName::new(name.as_str()).expect("valid name");
    let mut request = 0;
    let mut now = MonoTime::ZERO;
    let mut serve = |mut command: Command<'_>| {
        request += 1;
        let client =
            RequestId { core: number, connection: 0, request, followers: 0, generation: 0 };
        let mut effects = Vec::new();
        let tenant = TenantId::DEFAULT;
        shard.apply(now, client, tenant, &mut command, &mut effects);
        // A push is repeated later if the other shard made room just after its rejection.
        while effects.is_empty() {
            now = now.max(shard.next_deadline().expect("a deferred push has a deadline"));
            shard.run_due(now, &mut effects);
        }
        match effects.pop() {
            Some(Effect::Reply { reply, .. }) => reply,
            other => panic!("{other:?}"),
        }
    };
    let options = QueueOptions { max_length: Some(12), policy, ..QueueOptions::default() };
    serve(Command::Configure(Box::new(Configure {
        queue: queue(),
        options,
        options_as_sent: "{}".into(),
        must_exist: false,
        stored: false,
    })));
    for round in 0..ROUNDS {
        let bytes = 1 + round as usize % 30;
        let pushed = serve(Command::Push(Push {
            queue: queue(),
            partition: PartitionName::DEFAULT,
            payloads: vec![Bytes::from(vec![b'1'; bytes])].into(),
            ttls_ms: Vec::new(),
        }));
        let allowed = match &pushed {
            Reply::Pushed(Pushed { count: 1, .. })
            | Reply::Rejected(RequestError::QuotaExceeded { .. }) => true,
            Reply::Rejected(RequestError::QueueFull { .. }) => policy == Policy::Reject,
            _ => false,
        };
        assert!(allowed, "{pushed:?}");
        let used = tenant_bytes(registry);
        assert!(used <= TENANT_BYTES, "{used} bytes of {TENANT_BYTES}");
        if round % 7 == 0 {
            serve(Command::Reset(queue()));
        }
    }
    serve(Command::Delete(queue()));
}

const TENANT_BYTES: u64 = 200;

fn tenant_bytes(registry: &QueueRegistry) -> u64 {
    let tenant = registry.tenant(TenantId::DEFAULT).expect("tenant");
    tenant.budget().used()
}

/// Drives the shards directly, because configuring a tenant quota requires a database.
#[test]
fn tenant_budget_is_exact_under_concurrent_pushes() {
    for policy in [Policy::Reject, Policy::DropOldest] {
        let registry = Arc::new(QueueRegistry::new(RegistryConfig {
            broker_bytes: 1 << 20,
            queue_bytes: 1 << 20,
            queue_length: 1 << 20,
            lease_ms: 1_000,
            retry_limit: 5,
            rate: None,
            require_grant: false,
            tenants: 1,
            shards: 2,
            group_expires_ms: None,
            max_ttl_ms: None,
        }));
        let tenant = registry.tenant(TenantId::DEFAULT).expect("tenant");
        tenant.budget().set_cap(Some(TENANT_BYTES));
        thread::scope(|scope| {
            for number in [0, 1] {
                let registry = &registry;
                scope.spawn(move || drive_shard(number, registry, policy));
            }
        });
        assert_eq!(tenant_bytes(&registry), 0);
        assert_eq!(registry.broker().used(), 0);
    }
}

//! The pushes of one read are stored together, but each has the result that it would have alone.

use serde_json::{Value, json};

use crate::support::queue::{metrics_sample, name_with_owners, numbers, payloads, unique};
use crate::support::token::{SECRET, bearer_with};
use crate::support::{Broker, BrokerBuilder, Client, Cluster, Response, Setup, each_setup};

const PUSH: &str = "/api/v1/ephemeral/push";

fn push(queue: &str, payloads: &[Value]) -> Value {
    let messages = Vec::from_iter(payloads.iter().map(|payload| json!({"payload": payload})));
    json!({"queue": queue, "messages": messages})
}

fn single_pushes(queue: &str, count: u64) -> Vec<Value> {
    (0..count).map(|number| push(queue, &[json!(number)])).collect()
}

fn statuses(responses: &[Response]) -> Vec<u16> {
    responses.iter().map(|response| response.status).collect()
}

/// Pushes that mostly resemble the previous one, with some that are invalid, empty or publishes.
fn random_pushes(seed: u64, queue: &str, partitions: usize) -> Vec<Value> {
    let mut random = fastrand::Rng::with_seed(seed);
    let (mut partition, mut count) = ("a", 1);
    let next = |number: u64| {
        if random.u8(..6) == 0 {
            (partition, count) = (["a", "b", "c"][random.usize(..partitions)], random.usize(1..7));
        }
        let payload = json!(format!("{number}{}", "x".repeat(random.usize(..90))));
        let mut body = push(queue, &vec![payload; count]);
        body["partition"] = json!(partition);
        match random.u8(..30) {
            0 => body["messages"] = json!([]),
            1 => body["messages"] = json!([{}]),
            2 => body["ttlMs"] = json!(600_000),
            3 => (body["publish"], body["partition"]) = (json!(true), Value::Null),
            _ => {}
        }
        body
    };
    (0..100).map(next).collect()
}

/// The responses without their times and the queue's name, the stored messages, and the drops.
fn outcome(broker: &Broker, name: &str, responses: &[Response]) -> Value {
    let summary = |response: &Response| {
        let body = response.json();
        json!([response.status, body["code"], body["pushed"], body["expiresAt"].is_string()])
    };
    let queue = broker.queue_named(name);
    let drops = queue.depth()["drops"].clone();
    let stored = ["a", "b", "c"].map(|it| queue.pop_payloads(&format!("batch=999&partition={it}")));
    json!([Vec::from_iter(responses.iter().map(summary)), stored, drops])
}

fn compare_with_single_requests(broker: &Broker, new_name: impl Fn() -> String) {
    let options = [
        json!({}),
        json!({"ttlMs": 600_000}),
        json!({"maxLength": 41}),
        json!({"maxBytes": 2000}),
        json!({"maxLength": 3, "policy": "dropOldest"}),
        json!({"maxBytes": 1500, "policy": "dropOldest"}),
    ];
    for (seed, options) in (0..).zip(options) {
        let [pipelined, single] = [new_name(), new_name()];
        for name in [&pipelined, &single] {
            broker.queue_named(name).configure(options.clone());
        }
        // Pushes to different shards run concurrently, so they would race for a limit.
        let partitions = if options.to_string().contains("max") { 1 } else { 3 };
        let mut client = broker.client();
        let together = client.try_push_all(&random_pushes(seed, &pipelined, partitions));
        let alone = random_pushes(seed, &single, partitions);
        let alone = Vec::from_iter(alone.iter().map(|body| client.post(PUSH, body)));
        let (together, alone) =
            (outcome(broker, &pipelined, &together), outcome(broker, &single, &alone));
        assert_eq!(together, alone, "{options}");
    }
}

#[test]
fn results_equal_those_of_single_requests() {
    each_setup(|broker| compare_with_single_requests(broker, || unique("pipelined")));
}

#[test]
fn results_are_the_same_in_a_cluster() {
    let Cluster { brokers: [broker, _], .. } = &Cluster::<2>::start();
    for owner in [1, 2] {
        compare_with_single_requests(broker, || name_with_owners(owner, 3 - owner, 2));
    }
}

#[test]
fn pushes_to_many_queues_keep_their_own_results_and_order() {
    each_setup(|broker| {
        let queues = Vec::from_iter((0..40).map(|_| broker.queue("scattered")));
        queues[0].configure(json!({"maxLength": 2}));
        queues[1].configure(json!({"ttlMs": 600_000}));
        let mut random = fastrand::Rng::with_seed(1);
        let mut stored = vec![Vec::new(); queues.len()];
        let (mut bodies, mut expected) = (Vec::new(), Vec::new());
        for number in 0..600 {
            let at = random.usize(..queues.len());
            let batch = vec![json!(number); if at > 0 && random.u8(..9) == 0 { 5 } else { 1 }];
            bodies.push(push(&queues[at].name, &batch));
            if at == 0 && stored[0].len() == 2 {
                expected.push(json!([429, null, false]));
            } else {
                expected.push(json!([201, batch.len(), at == 1]));
                stored[at].extend(batch);
            }
        }
        let results = broker.client().try_push_all(&bodies).into_iter().map(|response| {
            let body = response.json();
            json!([response.status, body["pushed"], body["expiresAt"].is_string()])
        });
        assert_eq!(Vec::from_iter(results), expected);
        assert_eq!(Vec::from_iter(queues.iter().map(|it| it.pop_payloads("batch=999"))), stored);
    });
}

#[test]
fn each_waiting_pop_gets_one_push() {
    each_setup(|broker| {
        let queue = broker.queue("pipelined");
        let mut pops = [0, 1].map(|_| queue.park(broker.client(), "batch=10&partition=Default"));
        broker.client().push_all(&single_pushes(&queue.name, 8));
        assert_eq!(pops.each_mut().map(|pop| pop.message().payload), [0, 1]);
        assert_eq!(queue.pop_payloads("batch=10"), numbers(2..8));
    });
}

#[test]
fn each_push_reports_its_own_expired_message() {
    each_setup(|broker| {
        let queue = broker.queue("pipelined");
        queue.configure(json!({"ttlMs": 0}));
        for response in broker.client().try_push_all(&single_pushes(&queue.name, 8)) {
            assert_eq!(response.expect(201)["expired"], 1);
        }
    });
}

#[test]
fn rate_limit_admits_the_pushes_that_fit() {
    let builder = BrokerBuilder::new(Setup::with_shards(1)).set("QUEEN_EPHEMERAL_RATE", 1);
    let broker = builder.set("QUEEN_EPHEMERAL_BURST", 5).start();
    let responses = broker.client().try_push_all(&single_pushes("q", 12));
    assert_eq!(statuses(&responses), [[201; 5].as_slice(), &[429; 7]].concat());
    assert_eq!(payloads(&broker.queue_named("q").pop("batch=99")), numbers(0..5));
    let metrics = broker.metrics();
    for (status, count) in [(201, 5.0), (429, 7.0)] {
        let labels = format!(r#"method="POST",route="{PUSH}",status="{status}""#);
        assert_eq!(
            metrics_sample(&metrics, &format!("queen_http_responses_total{{{labels}}}")),
            count
        );
    }
}

#[test]
fn scope_is_checked_for_each_push() {
    let broker = BrokerBuilder::any().set("JWT_ENABLED", "on").set("JWT_SECRET", SECRET).start();
    let token = bearer_with(
        json!({"role": "read-write", "queen_scope": {"ephemeral": {"produce": ["mine"]}}}),
    );
    let mut client = broker.client().with_header("authorization", &token);
    let bodies = ["mine", "mine", "theirs", "mine"].map(|queue| push(queue, &[json!(1)]));
    for _ in 0..2 {
        assert_eq!(statuses(&client.try_push_all(&bodies)), [201, 201, 403, 201]);
    }
    assert_eq!(statuses(&broker.client().try_push_all(&bodies)), [401; 4]);
}

#[test]
fn body_limit_applies_to_each_push() {
    let broker = BrokerBuilder::any().set("QUEEN_MAX_BODY_BYTES", 1024).start();
    let bodies = [1, 1, 1100].map(|bytes| push("q", &[json!("x".repeat(bytes))]));
    assert_eq!(statuses(&broker.client().try_push_all(&bodies)), [201, 201, 413]);
}

#[test]
fn pushes_of_one_read_cross_to_their_shard_together() {
    let broker = BrokerBuilder::new(Setup::with_shards(2)).start();
    let hops = || {
        let metrics = broker.metrics();
        let of =
            |core| metrics_sample(&metrics, &format!(r#"queen_core_hops_total{{core="{core}"}}"#));
        of(0) + of(1)
    };
    let queue = broker.queue_named("q");
    queue.push(&[json!(0)]);
    let clients: [Client; 2] = [0, 1].map(|core| broker.cores().take(core));
    let before = hops();
    for mut client in clients {
        client.push_all(&single_pushes("q", 16));
    }
    assert!(hops() - before < 16.0, "one client crosses, with a frame in each direction");
    assert_eq!(queue.held().0, 33);
}

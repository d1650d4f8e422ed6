//! Work for a shard that is behind waits, and is rejected only if that shard has stalled.

use queen_ephemeral::routing;
use queen_types::limits::{PIPELINE_REQUESTS_MAX, REQUEST_CHANNEL_SLOTS};
use queen_types::{DEFAULT_PARTITION, TenantId};
use serde_json::{Value, json};

use crate::support::cluster::Cluster;
use crate::support::cores::CorePool;
use crate::support::link::Link;
use crate::support::queue::name_with_owners;
use crate::support::session::calls::Frame;
use crate::support::{Broker, BrokerBuilder, Client, Database, Session, Setup, eventually};

const PUSH: &str = "/api/v1/ephemeral/push";
/// The connections whose pipelines fill a channel.
const FILLERS: usize = REQUEST_CHANNEL_SLOTS / PIPELINE_REQUESTS_MAX;

fn two_shards() -> BrokerBuilder {
    BrokerBuilder::new(Setup::with_shards(2))
}

fn queue_on(shard: u16) -> String {
    let mut names = (0..).map(|number| format!("q{number}"));
    names
        .find(|name| routing::owner(TenantId::DEFAULT, name, DEFAULT_PARTITION, 2) == shard)
        .unwrap()
}

fn push_to(shard: u16) -> Value {
    json!({"queue": queue_on(shard), "messages": [{"payload": 1}]})
}

fn clients_of_shard_0(broker: &Broker, count: usize) -> Vec<Client> {
    let pool = CorePool::new(broker.address(), 2);
    (0..count).map(|_| pool.take(0)).collect()
}

fn hops(observer: &mut Client) -> usize {
    let metrics = observer.get("/metrics/prometheus").text();
    crate::support::queue::metrics_sample(&metrics, r#"queen_core_hops_total{core="0"}"#) as usize
}

/// Runs `action` while shard 1 is stopped, and its channel from shard 0 is full of pushes. Those must succeed.
fn with_full_channel(broker: &Broker, action: impl FnOnce(&mut Client)) {
    let mut fillers = clients_of_shard_0(broker, FILLERS + 1);
    let mut observer = fillers.pop().unwrap();
    let shard = broker.hold_shard(1);
    let before = hops(&mut observer);
    // Pushes with a TTL are not joined, so each takes a slot.
    let push = json!({"queue": queue_on(1), "ttlMs": 600_000, "messages": [{"payload": 1}]});
    let push = observer.request_bytes("POST", PUSH, Some(push.to_string().as_bytes()));
    for filler in &mut fillers {
        filler.send_raw(&push.repeat(PIPELINE_REQUESTS_MAX));
    }
    eventually("the channel is full", || hops(&mut observer) >= before + REQUEST_CHANNEL_SLOTS);
    let result = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| action(&mut observer)));
    drop(shard);
    result.unwrap();
    for filler in &mut fillers {
        (0..PIPELINE_REQUESTS_MAX).for_each(|_| _ = filler.read().expect(201));
    }
}

#[test]
fn every_kind_of_request_waits_for_a_full_channel() {
    let broker = two_shards().start();
    let queue = broker.queue_named(&queue_on(1));
    queue.push(&[json!(0)]);
    let ack = json!({"queue": queue.name, "acks": [{"id": queue.pop_one("").id}]});
    let mut clients = clients_of_shard_0(&broker, 4);
    let mut session = Session::connect(clients.pop().unwrap(), json!({}));
    session.serve(&queue.name, json!({}));
    let mut ids = Vec::new();
    with_full_channel(&broker, |observer| {
        let before = hops(observer);
        clients[0].send("POST", PUSH, Some(push_to(1).to_string().as_bytes()));
        clients[1].send("GET", &queue.pop_target(""), None);
        clients[2].send("POST", "/api/v1/ephemeral/ack", Some(ack.to_string().as_bytes()));
        ids.push(session.call(Frame::call(&queue.name, 7)));
        ids.push(session.call(Frame::publish(&queue.name, 8)));
        eventually("all of them wait", || hops(observer) >= before + 5);
    });
    assert_eq!([0, 1, 2].map(|index| clients[index].read().status), [201, 200, 200]);
    session.echo();
    assert_eq!(session.reply(ids[0]), 7);
    session.expect_published([ids[1]]);
}

#[test]
fn stalled_shard_fails_only_the_requests_for_it() {
    let broker = two_shards().start();
    let mut clients = clients_of_shard_0(&broker, 2);
    let mut session = Session::connect(clients.pop().unwrap(), json!({}));
    let client = &mut clients[0];
    // A pop without a partition starts on shard 0, and must fetch this message from shard 1.
    let spread = broker.queue_named(&queue_on(0));
    let is_remote = |name: &String| routing::owner(TenantId::DEFAULT, &spread.name, name, 2) == 1;
    spread.push_to(&(0..).map(|number| format!("p{number}")).find(is_remote).unwrap(), &[json!(1)]);
    with_full_channel(&broker, |bystander| {
        client.send("POST", PUSH, Some(push_to(1).to_string().as_bytes()));
        bystander.post(PUSH, &push_to(0)).expect(201);
        client.read().assert_error(429, "overloaded");
        let mut pops =
            std::iter::repeat_with(|| client.get(&spread.pop_target("batch=10"))).take(2);
        assert!(pops.any(|response| response.status == 429));
        session.request(Frame::publish(&queue_on(1), 1)).expect_failure(429, "overloaded");
        session.publish(&queue_on(0), 1);
    });
    eventually("it has recovered", || client.post(PUSH, &push_to(1)).status == 201);
    let (held, _) = broker.queue_named(&queue_on(1)).held();
    assert_eq!(held as usize, REQUEST_CHANNEL_SLOTS + 1, "a rejected push is not stored");
}

/// Sends far more publishes than the session may have in progress.
fn flood(session: &mut Session, topic: &str) -> Vec<u32> {
    (0..3).flat_map(|_| session.call_all(vec![Frame::publish(topic, 1); 1_000])).collect()
}

/// Runs `action` while a session waits for the broker behind a link. Its publishes must succeed.
fn with_waiting_publisher(action: impl FnOnce(&Link)) {
    let link = Link::start();
    let database = Database::create();
    let builder = two_shards().on_database(&database).set("QUEEN_CONNECTION_BUFFER_BYTES", 1 << 20);
    let cluster = Cluster::<2>::start_on(database, |index, _| {
        let builder = builder.clone();
        if index == 1 { builder.start_behind(&link) } else { builder.start() }
    })
    .connected();
    let mut session = cluster.brokers[0].session();
    let forwarded = || cluster.brokers[0].sample("queen_ephemeral_forwarded_total");
    let before = forwarded();
    // The owner's pings still arrive, so the link does not stall.
    link.set_requests_blocked(true);
    let ids = flood(&mut session, &name_with_owners(2, 1, 2));
    eventually("the session has no room for more", || forwarded() >= before + 700.0);
    action(&link);
    link.set_requests_blocked(false);
    link.set_responses_blocked(false);
    session.expect_published(ids);
}

#[test]
fn fast_publisher_waits_for_another_broker() {
    with_waiting_publisher(|_| {});
}

#[test]
fn waiting_publisher_continues_after_its_link_has_stalled() {
    with_waiting_publisher(|link| {
        link.set_responses_blocked(true);
        link.set_requests_blocked(false);
        // A link stalls after 500 ms of silence, which is checked every 100 ms.
        crate::support::poll::sleep(std::time::Duration::from_millis(700));
    });
}

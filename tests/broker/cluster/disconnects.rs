//! Clients and brokers that disconnect while the owner of a queue has their requests.
//!
//! The owner is stopped meanwhile, so it reads each request together with its cancellation, before
//! another thread can reply.

use queen_ephemeral::routing;
use queen_types::TenantId;

use super::*;
use crate::support::eventually;
use crate::support::queue::{Queue, name_with_owners, numbers};

const SHARDS: u16 = 2;

/// Two brokers, and a queue that has one message on each shard of its owner.
struct Forwarding {
    /// Connected to the owner.
    queue: Queue,
    /// One per shard. Either shard may serve a peer link, so a request must
    /// involve both to be sure of a deferred reply.
    partitions: Vec<String>,
    pair: Pair,
}

impl Forwarding {
    fn start() -> Forwarding {
        let pair = Pair::start_with(BrokerBuilder::any().set("QUEEN_SHARDS", SHARDS));
        let queue = pair.follower.queue_named(&name_with_owners(2, 1, 2));
        // An expired lease must not stand in for a requeue.
        queue.configure(json!({"leaseSeconds": 3_600}));
        let partitions = Vec::from_iter((0..SHARDS).map(|shard| partition_on(&queue, shard)));
        for partition in &partitions {
            queue.push_to(partition, &numbers(0..1));
        }
        Forwarding { queue, partitions, pair }
    }

    fn owner(&self) -> &Broker {
        &self.pair.follower
    }

    fn forwarder(&self) -> &Broker {
        &self.pair.leader
    }

    /// Sends a request to the forwarder, and calls `abandon` once it is on its way to the owner.
    fn abandon(&self, target: &str, body: Option<&Value>, abandon: fn(&Broker, Client)) {
        let mut client = self.forwarder().plain_client();
        // Opens the peer link of this connection's shard.
        let depth = format!("/api/v1/ephemeral/queues/{}/depth", self.queue.name);
        client.get(&depth).expect(200);
        // Connects to each shard now, because an owner that is stopped for long drops its queues.
        self.forwarder().wait_for_shards();

        let forwarded = || self.forwarder().sample("queen_ephemeral_forwarded_total");
        let forwarded_before = forwarded();
        self.owner().while_stopped(|| {
            match body {
                Some(body) => client.send("POST", target, Some(body.to_string().as_bytes())),
                None => client.send("GET", target, None),
            }
            eventually("the request is forwarded", || forwarded() > forwarded_before);
            self.forwarder().wait_for_shards();
            abandon(self.forwarder(), client);
        });
    }

    fn wait_for_messages(&self, verb: &str, count: usize) {
        let name = format!(r#"queen_ephemeral_messages_total{{verb="{verb}"}}"#);
        eventually(&format!("{count} messages are {verb}"), || {
            self.owner().sample(&name) == count as f64
        });
    }

    fn assert_abandoned_ack_is_applied(&self, abandon: fn(&Broker, Client)) {
        let ack =
            |partition| json!({"id": self.queue.pop_one(&format!("partition={partition}")).id});
        let acks = Vec::from_iter(self.partitions.iter().map(ack));
        let body = json!({"queue": self.queue.name, "acks": acks});
        self.queue.push(&[json!("kept")]);

        self.abandon("/api/v1/ephemeral/ack", Some(&body), abandon);
        self.wait_for_messages("acked", acks.len());
        self.owner().wait_for_shards();
        assert_eq!(self.queue.pop_payloads("batch=9"), ["kept"]);
    }

    fn assert_abandoned_configure_is_applied(&self, abandon: fn(&Broker, Client)) {
        let body = json!({"queue": self.queue.name, "options": {"maxLength": 7}});
        self.abandon("/api/v1/ephemeral/configure", Some(&body), abandon);
        eventually("the options change", || {
            // The listing fails until a killed broker has been evicted.
            let listing = self.queue.get("/api/v1/ephemeral/queues").json();
            listing["queues"][0]["options"]["maxLength"] == 7
        });
        self.owner().wait_for_shards();
        assert_eq!(self.queue.depth()["pending"], self.partitions.len());
    }
}

fn partition_on(queue: &Queue, shard: u16) -> String {
    let mut names = (0..1_000).map(|number| format!("p{number}"));
    names
        .find(|name| routing::owner(TenantId::DEFAULT, &queue.name, name, SHARDS) == shard)
        .unwrap()
}

fn reset_client(forwarder: &Broker, client: Client) {
    client.reset();
    forwarder.wait_for_shards();
}

fn kill_forwarder(forwarder: &Broker, _client: Client) {
    forwarder.kill();
}

#[test]
fn owner_survives_reset_during_ack() {
    Forwarding::start().assert_abandoned_ack_is_applied(reset_client);
}

#[test]
fn owner_survives_reset_during_configure() {
    Forwarding::start().assert_abandoned_configure_is_applied(reset_client);
}

#[test]
fn owner_survives_kill_of_forwarder_during_ack() {
    Forwarding::start().assert_abandoned_ack_is_applied(kill_forwarder);
}

#[test]
fn owner_survives_kill_of_forwarder_during_configure() {
    Forwarding::start().assert_abandoned_configure_is_applied(kill_forwarder);
}

/// The shard with the peer link responds before it reads the cancellation, so the forwarder returns
/// the message. The other shard replies afterwards, so the owner does.
#[test]
fn abandoned_pop_is_requeued_without_costing_an_attempt() {
    let brokers = Forwarding::start();
    let queue = &brokers.queue;
    let mut popped = 0;
    for partition in &brokers.partitions {
        let selector = format!("partition={partition}");
        for auto_ack in [false, true] {
            let pop = queue.pop_target(&format!("{selector}&autoAck={auto_ack}"));
            brokers.abandon(&pop, None, reset_client);
            brokers.wait_for_messages("popped", popped + 1);

            let message = queue.pop_one(&format!("{selector}&wait=true&timeout=20000"));
            assert_eq!(message.attempts, 1, "{pop}");
            popped += 2;
            queue.ack(None, &[message]);
            queue.push_to(partition, &numbers(0..1));
        }
    }
}

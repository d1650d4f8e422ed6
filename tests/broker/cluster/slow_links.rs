//! Requests that a follower forwards over a slow but working link.

use std::sync::Arc;

use super::ephemeral::{push_body, send_push};
use super::*;
use crate::support::link::Link;
use crate::support::queue::{Message, Queue, name_with_owners, numbers};

const BUDGET_BYTES: usize = 16 << 20;
/// At this rate, a link takes several seconds to pass on the contents of its socket buffers.
const SLOW: Option<usize> = Some(20_000);

/// Returns the brokers, and the link over which the follower reaches the leader.
fn start(shards: u16) -> (Pair, Arc<Link>) {
    let (database, link) = (Database::create(), Link::start());
    let plan = BrokerBuilder::any()
        .on_database(&database)
        .set("QUEEN_SHARDS", shards)
        .set("QUEEN_REQUEST_BUFFER_BYTES", BUDGET_BYTES)
        .set("QUEEN_RESPONSE_BUFFER_BYTES", BUDGET_BYTES);
    let cluster = Cluster::start_on(database, |index, _| {
        if index == 0 { plan.clone().start_behind(&link) } else { start_as(&plan, "follower") }
    });
    (Pair::new(cluster, plan), link)
}

impl Pair {
    fn leader_queue(&self) -> Queue {
        self.leader.queue_named(&name_with_owners(1, 2, 2))
    }

    fn follower_queue(&self) -> Queue {
        self.follower.queue_named(&name_with_owners(2, 1, 2))
    }

    /// Sends a request to the follower.
    fn send(&self, target: &str, body: Option<Value>) -> Client {
        let (mut client, body) = (self.follower.plain_client(), body.map(|body| body.to_string()));
        let method = if body.is_some() { "POST" } else { "GET" };
        client.send(method, target, body.as_ref().map(String::as_bytes));
        client
    }
}

fn large() -> [Value; 1] {
    [json!("x".repeat(2 << 20))]
}

#[test]
fn requests_for_a_slow_peer_leave_room_for_others() {
    let (pair, link) = start(2);
    let body = push_body(&pair.leader_queue(), "x".repeat(1 << 19));
    link.set_rates(SLOW, None);
    let clients =
        Vec::from_iter((0..48).map(|_| pair.send("/api/v1/ephemeral/push", Some(body.clone()))));
    eventually_within(WAIT_TIMEOUT, "the excess is rejected", || {
        clients.iter().filter(|client| !client.is_reusable()).count() > 24
    });
    pair.follower_queue().push(&large());
    assert!(clients.iter().any(Client::is_reusable));
}

#[test]
fn responses_for_a_slow_peer_leave_room_for_others() {
    const GROUPS: u32 = 12;
    let (pair, link) = start(2);
    let (queue, other) = (pair.leader_queue(), pair.leader_queue());
    for kind in ["pop", "durable"] {
        let start_pop = |group| match kind {
            "pop" => pair.send(
                &queue.pop_target(&format!("group=p{group}&partition={kind}&wait=true")),
                None,
            ),
            _ => {
                pair.send(&format!("{LONG_POLL}&consumerGroup=g{group}&subscriptionMode=all"), None)
            }
        };
        let clients = Vec::from_iter((0..GROUPS).map(start_pop));
        link.set_rates(None, SLOW);
        if kind == "durable" {
            wait_for_long_polls(&pair.leader, GROUPS);
            push(&pair.leader, large()[0].clone());
        } else {
            eventually_within(WAIT_TIMEOUT, "the pops are parked", || {
                queue.waiting() == u64::from(GROUPS)
            });
            queue.push_to(kind, &large());
        }
        let used_bytes = || pair.leader.sample(r#"queen_buffer_bytes{budget="responses"}"#);
        eventually_within(WAIT_TIMEOUT, "the pops are served", || {
            used_bytes() > 0.0 && queue.waiting() == 0
        });
        wait_for_long_polls(&pair.leader, 0);
        other.push(&large());
        assert_eq!(other.pop("autoAck=true").len(), 1, "{kind}");

        link.set_rates(None, None);
        let statuses = Vec::from_iter(clients.into_iter().map(|mut client| client.read().status));
        assert!(statuses.contains(&200), "{kind}: {statuses:?}");
        eventually_within(WAIT_TIMEOUT, "the budget is released", || used_bytes() == 0.0);
    }
}

#[test]
fn pop_timeout_does_not_cancel_an_earlier_push() {
    let (pair, link) = start(1);
    let (local, remote) = (pair.follower_queue(), pair.leader_queue());
    link.set_rates(Some(1 << 20), None);
    let clients = [&local, &remote].map(|queue| {
        let mut client = pair.follower.plain_client();
        send_push(&mut client, &push_body(&remote, "x".repeat(1 << 20)));
        client.send("GET", &queue.pop_target("partition=empty&wait=true&timeout=100"), None);
        client
    });
    for mut client in clients {
        client.read().expect(201);
        assert_eq!(Message::all(&client.read()), []);
    }
}

#[test]
fn overdue_long_poll_ends_unless_that_could_lose_or_resend_a_message() {
    let (pair, link) = start(1);
    let [busy, auto_acked, leased] = [(); 3].map(|()| pair.leader_queue());
    let poll = |queue: &Queue, query: &str| {
        pair.send(&queue.pop_target(&format!("wait=true&timeout=1000{query}")), None)
    };
    busy.push(&large());
    auto_acked.push(&numbers(0..1));
    leased.push(&numbers(0..1));
    link.set_rates(None, SLOW);
    let transfer = poll(&busy, "");
    eventually_within(WAIT_TIMEOUT, "the link is busy", || link.is_saturated());
    let irrevocable = poll(&auto_acked, "&autoAck=true");
    assert_eq!(Message::all(&poll(&leased, "").read()), []);

    link.set_rates(None, None);
    for mut client in [transfer, irrevocable] {
        assert_eq!(Message::all(&client.read()).len(), 1);
    }
    assert_eq!(leased.pop_one("wait=true&timeout=20000").attempts, 1);
}

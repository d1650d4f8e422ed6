//! One tenant cannot use up the memory of ephemeral queues, or that of calls and topics.

use serde_json::json;

use crate::catalog::fixtures::{broker_on, wait_until_connected};
use crate::support::session::calls::{Frame, WAIT};
use crate::support::session::topics::subscribe_frame;
use crate::support::session::{Session, with};
use crate::support::{Broker, BrokerBuilder, Client, Database, Response};

const GREEDY: &str = "11111111-2222-4333-8444-555555555555";
const OTHER: &str = "aaaaaaaa-bbbb-4ccc-8ddd-eeeeeeeeeeee";

const MIB: f64 = 1024.0 * 1024.0;

fn with_tenants(builder: BrokerBuilder) -> Broker {
    builder
        .set("QUEEN_TENANCY_HEADER", true)
        .set("QUEEN_EPHEMERAL_MAX_BYTES", 8 << 20)
        .set("QUEEN_MESSAGING_MAX_BYTES", 8 << 20)
        .start()
}

fn client_of(broker: &Broker, tenant: &str) -> Client {
    broker.plain_client().with_header("x-queen-tenant", tenant)
}

fn overhead_mib(broker: &Broker) -> f64 {
    broker.sample("queen_ephemeral_overhead_bytes") / MIB
}

/// Adds partitions and groups until a pop is rejected, and returns that response.
fn fill_overhead(broker: &Broker) -> Response {
    let mut client = client_of(broker, GREEDY);
    let mut pop = |number| {
        client.get(&format!("/api/v1/ephemeral/pop?queue=q&partition=p{number}&group=keeper"));
        client.get(&format!("/api/v1/ephemeral/pop?queue=q&group=g{number}"))
    };
    (0..1_000).map(&mut pop).find(|response| response.status != 200).expect("a rejection")
}

fn assert_other_is_served(broker: &Broker) {
    let mut session = Session::connect(client_of(broker, OTHER), json!({}));
    let subscription = session.subscribe("q", json!({"credit": 1}));
    let push = json!({"queue": "q", "messages": [{"payload": 1}]});
    client_of(broker, OTHER).post("/api/v1/ephemeral/push", &push).expect(201);
    assert_eq!(session.payloads(subscription, 1), [json!(1)]);
    let id = session.call(Frame::call("q", 2).with_flags(WAIT));
    session.serve("q", json!({}));
    session.echo();
    assert_eq!(session.reply(id), 2);
}

#[test]
fn small_grant_limits_partitions_and_groups() {
    let database = Database::create();
    let broker = with_tenants(broker_on(&database));
    wait_until_connected(&broker);
    for tenant in [GREEDY, OTHER] {
        let target = format!("/api/v1/system/grants/{tenant}");
        let grant: &[u8] = br#"{"maxBytes":4096,"maxQueues":8}"#;
        broker.plain_client().request("PUT", &target, Some(grant)).expect(200);
    }
    fill_overhead(&broker).assert_error(403, "ephemeral_quota_exceeded");
    assert!(overhead_mib(&broker) < 2.5);
    assert_other_is_served(&broker);
}

#[test]
fn partitions_and_groups_leave_room_for_other_tenants() {
    let broker = with_tenants(BrokerBuilder::any());
    fill_overhead(&broker).assert_error(503, "ephemeral_unavailable");
    assert!(overhead_mib(&broker) < 4.0);
    assert_other_is_served(&broker);
}

#[test]
#[ignore = "slow"]
fn members_leave_room_for_other_tenants() {
    for frame_for in
        [subscribe_frame, |queue: &str| json!({"op": "serve", "queue": queue, "slots": 1})]
    {
        let broker = with_tenants(BrokerBuilder::any());
        let mut session = Session::connect(client_of(&broker, GREEDY), json!({}));
        let frame = || with(frame_for("q"), json!({"label": "l".repeat(1_000)}));
        let mut statuses = (0..5_000).map(|_| session.execute(frame())["status"].take());
        assert_eq!(statuses.find(|status| *status != 200), Some(json!(503)));
        assert!(broker.budget_fill("workers_and_subscribers") < 0.6);
        assert_other_is_served(&broker);
    }
}

#[test]
fn waiting_calls_leave_room_for_other_tenants() {
    for (count, bytes) in [(9_000, 0), (8, 1 << 18)] {
        let broker = with_tenants(BrokerBuilder::any());
        let mut session = Session::connect(client_of(&broker, GREEDY), json!({}));
        let call = Frame::call("q", 1).with_flags(WAIT).with_bytes(vec![0; bytes]);
        session.call_all(vec![call; count]);
        let error = session.try_take_data(|_| true).unwrap().expect_failure(429, "overloaded");
        assert!(error["error"].to_string().contains("QUEEN_MESSAGING_MAX_BYTES"), "{error}");
        assert!(broker.budget_fill("waiting_calls") < 0.6);
        assert_other_is_served(&broker);
    }
}

#[test]
fn payloads_leave_room_for_other_tenants() {
    let broker = with_tenants(BrokerBuilder::any());
    let push = json!({"queue": "q", "messages": [{"payload": "p".repeat((1 << 20) - 2)}]});
    let mut client = client_of(&broker, GREEDY);
    for _ in 0..4 {
        client.post("/api/v1/ephemeral/push", &push).expect(201);
    }
    client.post("/api/v1/ephemeral/push", &push).assert_error(503, "ephemeral_unavailable");
    assert_other_is_served(&broker);
}

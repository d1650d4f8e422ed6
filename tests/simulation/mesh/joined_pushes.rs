//! Pipelined pushes that reach their shard as one command.

use queen_ephemeral::routing;
use queen_ephemeral::types::{Command, Payloads, Push};
use queen_types::{PartitionName, RequestId};

use super::broker::{Broker, IDLE_MS, name, small};

const MESSAGES: u8 = 16;

/// The greatest length of a full `dropOldest` queue, while the shard with its oldest message does not
/// run and another receives commands of [`MESSAGES`] each.
fn peak_length(followers: u8) -> u64 {
    let mut broker = Broker::new(2, false, IDLE_MS);
    let tenant = broker.tenant;
    let [idle, busy] = [0, 1].map(|core| {
        let mut names = (0..).map(|number| format!("p{number}"));
        names.find(|it| routing::owner(tenant, "q", it, 2) == core).unwrap()
    });
    broker.configure("q", r#"{"maxLength":64,"policy":"dropOldest"}"#);
    broker.push("q", &idle, small(64)).unwrap();
    let push_once = |connection| {
        broker.mesh.now = broker.mesh.now.next_us();
        let request_id = RequestId { core: 1, connection, request: 0, followers, generation: 0 };
        let (mut payloads, each) =
            (Payloads::default(), usize::from(MESSAGES) / request_id.requests());
        (0..=followers).for_each(|_| payloads.append(&mut small(each).into()));
        let push = Push {
            queue: name("q"),
            partition: PartitionName::new(busy.as_str()).unwrap(),
            payloads,
            ttls_ms: Vec::new(),
        };
        _ = broker.mesh.cores[1].command(broker.mesh.now, request_id, tenant, Command::Push(push));
        broker.length("q").unwrap()
    };
    let peak = (1..=200).map(push_once).max().unwrap();
    broker.sleep(10);
    assert_eq!(broker.length("q"), Some(64));
    peak
}

#[test]
fn overdraw_a_queue_no_further_than_batches() {
    let (batches, joined) = (peak_length(0), peak_length(MESSAGES - 1));
    assert!((65..=4 * 64).contains(&batches), "{batches}");
    assert_eq!(joined, batches);
}

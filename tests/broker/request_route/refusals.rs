//! Calls that a worker's shard refuses, and that the route repeats.

use queen_ephemeral::routing;
use queen_types::{DEFAULT_PARTITION, TenantId};

use super::*;
use crate::support::queue::metrics_sample;
use crate::support::{Session, Setup};

const SHARDS: u16 = 4;
// A shard visits its senders in turn, so after a frame from `OBSERVER` it takes one from `CALLER`
// before one from `WORKER`.
const SERVICE: u16 = 0;
const OBSERVER: u16 = 1;
const CALLER: u16 = 2;
const WORKER: u16 = 3;

fn frames_sent(observer: &mut Client, shard: u16) -> f64 {
    let metrics = observer.get("/metrics/prometheus").text();
    metrics_sample(&metrics, &format!(r#"queen_core_hops_total{{core="{shard}"}}"#))
}

#[test]
fn repeated_call_may_reach_the_service_before_its_refusal() {
    let builder = BrokerBuilder::new(Setup::with_shards(SHARDS));
    let broker = builder.set("QUEEN_RESPONSE_BUFFER_BYTES", 8 << 20).start();
    let home_of = |name: &str| routing::owner(TenantId::DEFAULT, name, DEFAULT_PARTITION, SHARDS);
    let name = (0..).map(|number| format!("s{number}")).find(|name| home_of(name) == SERVICE);
    let queue = broker.queue_named(&name.unwrap());
    let connect = |shard: u16| broker.cores().take(shard.into());
    let (mut observer, mut caller) = (connect(OBSERVER), connect(CALLER));
    let mut filler = Session::connect(connect(OBSERVER), json!({}));
    let mut worker = Session::connect(connect(WORKER), json!({}));
    worker.serve(&queue.name, json!({"slots": 100}));

    // The worker leaves calls unread until its shard refuses one.
    let payload = "x".repeat(1 << 19);
    eventually("a call is refused", || {
        filler.call(Frame::call(&queue.name, &*payload).with_timeout_ms(300_000));
        filler.ping();
        worker.send_pong();
        filler.has_data(|_| true)
    });

    let worker_hold = broker.hold_shard(WORKER);
    let attempts = frames_sent(&mut observer, CALLER);
    send(&mut caller, &queue, json!({"payload": [payload.repeat(6)]}));
    eventually("the call is sent", || frames_sent(&mut observer, CALLER) > attempts);
    // The service takes the call before the second request, and has assigned it before the third.
    // Its own count of frames cannot show that, because it may still be assigning the filler's calls.
    for _ in 0..3 {
        observer.get(&format!("/api/v1/ephemeral/queues/{}/members", queue.name)).expect(200);
    }
    let service_hold = broker.hold_shard(SERVICE);
    drop(worker_hold);
    eventually("the call is repeated", || frames_sent(&mut observer, CALLER) >= attempts + 2.0);
    drop(service_hold);

    let call = std::iter::repeat_with(|| worker.next_call()).find(|call| call.json().is_array());
    worker.send_data([call.unwrap().reply("done")]);
    assert_eq!(caller.read().expect(200)["payload"], "done");
}

//! Busy polling after the last event (`QUEEN_SPIN_US`).

use std::time::Duration;

use rustix::process::Signal;
use serde_json::json;

use crate::ephemeral::UNTIL_WOKEN;
use crate::support::data_dir::{signal, suspend};
use crate::support::poll::sleep;
use crate::support::setup::in_parallel;
use crate::support::{Broker, BrokerBuilder, Setup, eventually};

/// Busy polling is enabled only for pinned shards.
fn polling(setup: Setup, spin_us: u64) -> BrokerBuilder {
    let cpus: Vec<String> = (0..setup.shards).map(|cpu| cpu.to_string()).collect();
    BrokerBuilder::new(setup).set("QUEEN_PIN", cpus.join(",")).set("QUEEN_SPIN_US", spin_us)
}

/// The setups for which this machine has one CPU per shard.
fn setups() -> Vec<Setup> {
    let cpus = std::thread::available_parallelism().map_or(1, usize::from);
    let all = Setup::all().iter().copied();
    all.filter(|setup| usize::from(setup.shards) <= cpus).collect()
}

fn busy_s(broker: &Broker, shards: u16) -> f64 {
    let text = broker.metrics();
    let core = |core| {
        let name = format!("queen_core_busy_seconds_total{{core=\"{core}\"}}");
        crate::support::queue::metrics_sample(&text, &name)
    };
    (0..shards).map(core).sum()
}

#[test]
fn spinning_core_serves_timers_and_other_cores() {
    in_parallel(&setups(), |&setup| {
        // Long enough that the core never sleeps between events.
        let broker = polling(setup, 100_000).start();
        let queue = broker.queue("polled");
        // No lease timer may wake a core that has stopped polling.
        queue.configure(json!({"leaseSeconds": 3_600}));
        for round in 0..20 {
            let mut parked = queue.park(broker.client(), "group=g");
            let partition = format!("p{round}");
            // Polling must resume after a scheduling stall.
            suspend(broker.pid());
            sleep(Duration::from_millis(110));
            signal(broker.pid(), Signal::CONT);
            queue.push_to(&partition, &[json!(round)]);
            let message = parked.message();
            assert_eq!(message.payload, round);
            queue.ack(Some("g"), &[message]);
        }
        // Lease expiry wakes the parked pop without any I/O event.
        queue.configure(json!({"leaseSeconds": 1}));
        queue.push(&[json!("leased")]);
        assert_eq!(queue.pop_one("group=g").attempts, 1);
        assert_eq!(queue.pop_one(&format!("group=g&{UNTIL_WOKEN}")).attempts, 2);
        broker.terminate();
    });
}

#[test]
fn idle_core_stops_spinning() {
    in_parallel(&setups(), |&setup| {
        let broker = polling(setup, 2_000).start();
        let queue = broker.queue("idle");
        queue.push(&[json!(1)]);
        // Each scrape starts another spin period, so measure over a much longer window.
        let window = Duration::from_millis(400);
        eventually("the cores sleep most of the time", || {
            let before = busy_s(&broker, setup.shards);
            sleep(window);
            let busy = busy_s(&broker, setup.shards) - before;
            busy < window.as_secs_f64() / 4.0
        });
        assert_eq!(queue.pop_payloads("autoAck=true"), [json!(1)]);
    });
}

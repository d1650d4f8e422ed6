//! Busy polling between events (`QUEEN_SPIN_US`).

use std::time::{Duration, Instant};

use rustix::process::Signal;
use rustix::thread::{CpuSet, sched_getcpu, sched_setaffinity};
use serde_json::json;

use crate::ephemeral::UNTIL_WOKEN;
use crate::support::data_dir::{signal, suspend};
use crate::support::poll::sleep;
use crate::support::session::calls::Frame;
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
        // Long enough that the core polls between the events of a round.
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

/// Makes calls between two shards, and returns the wake-ups since the broker started.
fn wakeups_after_calls(broker: &Broker) -> f64 {
    let (mut worker, mut caller) = (broker.session(), broker.session());
    worker.serve("service", json!({}));
    for number in 0..10 {
        let id = caller.call(Frame::call("service", number));
        worker.echo();
        assert_eq!(caller.reply(id), number);
    }
    let total = |family| {
        [0, 1].map(|core| broker.sample(&format!("{family}{{core=\"{core}\"}}"))).iter().sum()
    };
    assert!(total("queen_core_hops_total") >= 20.0);
    total("queen_core_wakeups_total")
}

#[test]
fn constant_polling_needs_no_wakeups() {
    // One broker at a time, because each keeps two CPUs busy.
    for setup in Setup::each_driver_with(2) {
        let sleeping = BrokerBuilder::new(setup).set("QUEEN_SPIN_US", 0).start();
        assert!(wakeups_after_calls(&sleeping) > 0.0);

        let broker = BrokerBuilder::new(setup).set("QUEEN_SPIN_US", "always").start();
        // Only a timer ends this pop, and meanwhile the shards have no events.
        assert!(broker.queue("idle").pop_payloads("wait=true&timeout=200").is_empty());
        assert_eq!(wakeups_after_calls(&broker), 0.0);
        broker.terminate();
    }
}

/// Repeats `step` until the shards use less than a quarter of a CPU over one period.
fn assert_mostly_asleep(broker: &Broker, shards: u16, mut step: impl FnMut()) {
    eventually("the cores sleep most of the time", || {
        let before = busy_s(broker, shards);
        let start = Instant::now();
        while start.elapsed() < Duration::from_millis(400) {
            step();
        }
        busy_s(broker, shards) - before < start.elapsed().as_secs_f64() / 4.0
    });
}

#[test]
fn idle_core_stops_spinning() {
    in_parallel(&setups(), |&setup| {
        let broker = polling(setup, 2_000).start();
        let queue = broker.queue("idle");
        queue.push(&[json!(1)]);
        assert_mostly_asleep(&broker, setup.shards, || sleep(Duration::from_millis(100)));
        assert_eq!(queue.pop_payloads("autoAck=true"), [json!(1)]);
    });
}

#[test]
fn pings_cause_no_polling() {
    let broker = polling(Setup::with_shards(1), 100_000).start();
    let mut session = broker.session();
    session.subscribe("idle", json!({"credit": 1}));
    assert_mostly_asleep(&broker, 1, || {
        session.ping();
        sleep(Duration::from_millis(10));
    });
}

#[test]
fn sparse_requests_cause_no_polling() {
    let broker = polling(Setup::with_shards(1), 20_000).start();
    let queue = broker.queue("sparse");
    assert_mostly_asleep(&broker, 1, || {
        queue.push(&[json!(1)]);
        sleep(Duration::from_millis(25));
    });
}

#[test]
fn broker_on_one_cpu_is_pinned_and_leaves_it_to_a_busy_client() {
    // Runs on a new thread, whose affinity the broker inherits.
    in_parallel(&[Setup::with_shards(1)], |&setup| {
        let cpu = sched_getcpu();
        let mut mask = CpuSet::new();
        mask.set(cpu);
        sched_setaffinity(None, &mask).expect("set the affinity");
        let builder = BrokerBuilder::new(setup).set("QUEEN_PIN", "auto");
        let broker = builder.set("QUEEN_SPIN_US", 100_000).start();
        let expected = format!("1 shard pinned to CPU {cpu} (automatic)");
        eventually("the CPU placement is logged", || broker.output().contains(&expected));
        let queue = broker.queue("shared");
        assert_mostly_asleep(&broker, 1, || {
            queue.push(&[json!(1)]);
            let start = Instant::now();
            while start.elapsed() < Duration::from_millis(10) {
                std::hint::spin_loop();
            }
        });
    });
}

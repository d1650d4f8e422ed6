//! Multi-core simulation.
//!
//! The exact outcome depends on the interleaving, so there is no reference model. Instead
//! `workload` drives the clients in `world`, `history` records and audits their observations, and
//! `quiescence` and `totals` check the broker's state whenever no frame is in flight.

mod abandoned;
mod broker;
mod chunks;
mod cleanup;
mod clock;
mod cores;
mod delivery_rules;
mod expiry;
mod gaps;
mod generations;
mod history;
mod hops;
mod inboxes;
mod joined_pushes;
mod large_queues;
mod late_groups;
mod oversized_batches;
mod partition_limit;
mod presence;
mod promises;
mod quiescence;
mod regressions;
mod totals;
mod workload;
mod world;

use std::collections::BTreeMap;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};

use self::workload::Workload;
use crate::{FAILURES_MAX, default_seeds, env_number};

const SEEDS: u64 = 5_000;

/// Situations that at least one seed must exercise.
const REQUIRED_COVERAGE: [&str; 37] = [
    "forwarded command",
    "stalled core",
    "delete with waiters on several cores",
    "remote requeue",
    "remote half-close",
    "half-close without messages",
    "shard op",
    "shard op result",
    "remote pause",
    "queue refresh",
    "ready notification",
    "overload rejection",
    "cross-shard pop",
    "cross-shard pop miss",
    "remote cancel",
    "returned command",
    "remote reply",
    "cancelled push",
    "cancelled pop",
    "cancelled ack",
    "cancelled configure",
    "cancelled reset",
    "cancelled delete",
    "cancelled group deletion",
    "cancelled depth",
    "cancel after the reply",
    "cancelled pop took messages",
    "remote eviction",
    "batch over maxLength admitted",
    "channel overflow",
    "eviction request",
    "expiry reply",
    "windows closed",
    "partition collected early",
    "joined pushes stored",
    "joined pushes rejected",
    "joined push ran alone",
];

type Coverage = BTreeMap<&'static str, u64>;

/// Runs one seed. Returns its coverage counters and a fingerprint for checking determinism.
fn run(seed: u64, trace: bool) -> Result<(Coverage, u64), String> {
    let outcome = catch_unwind(AssertUnwindSafe(|| {
        let mut workload = Workload::new(seed, trace);
        workload.run()?;
        Ok((workload.world.coverage, workload.world.fingerprint))
    }));
    outcome.unwrap_or_else(|panic| {
        let text = panic.downcast_ref::<String>().cloned();
        let text = text.or_else(|| panic.downcast_ref::<&str>().map(|text| (*text).to_owned()));
        Err(text.unwrap_or_else(|| "a panic".to_owned()))
    })
}

fn run_seeds(seeds: u64, next: &AtomicU64, failed: &AtomicU64, coverage: &Mutex<Coverage>) {
    while failed.load(Ordering::Relaxed) < FAILURES_MAX {
        let seed = next.fetch_add(1, Ordering::Relaxed);
        if seed >= seeds {
            return;
        }
        match run(seed, false) {
            Ok((by_seed, fingerprint)) => {
                if seed.is_multiple_of(50) {
                    let again = run(seed, false).expect("seed passed before");
                    assert_eq!(again.1, fingerprint, "seed {seed} is not deterministic");
                }
                let mut sums = coverage.lock().expect("lock is not poisoned");
                for (label, times) in by_seed {
                    *sums.entry(label).or_default() += times;
                }
            }
            Err(err) => {
                failed.fetch_add(1, Ordering::Relaxed);
                eprintln!(
                    "seed {seed} failed: {err}\nreplay it, with every step: \
                     QUEEN_SIM_MESH_SEED={seed} cargo test --test simulation cores -- --nocapture"
                );
            }
        }
    }
}

#[test]
fn multiple_cores_produce_consistent_history() {
    if let Some(seed) = env_number("QUEEN_SIM_MESH_SEED") {
        let outcome = run(seed, true);
        assert!(outcome.is_ok(), "seed {seed}: {outcome:?}");
        return;
    }
    let seeds = env_number("QUEEN_SIM_MESH_SEEDS").unwrap_or(default_seeds(SEEDS));
    let (next, failed) = (AtomicU64::new(0), AtomicU64::new(0));
    let coverage = Mutex::new(Coverage::new());
    let threads = std::thread::available_parallelism().map_or(1, usize::from);
    std::thread::scope(|scope| {
        for _ in 0..threads {
            scope.spawn(|| run_seeds(seeds, &next, &failed, &coverage));
        }
    });
    let failed = failed.into_inner();
    assert_eq!(failed, 0, "seeds failed, see above");
    let sums = coverage.into_inner().expect("lock is not poisoned");
    for label in REQUIRED_COVERAGE {
        let times = sums.get(label).copied().unwrap_or(0);
        eprintln!("{times:>12}  {label}");
        assert!(times > 0 || seeds < default_seeds(SEEDS), "no run reached: {label}");
    }
}

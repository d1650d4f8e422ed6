//! Model-based simulation of one shard. `workload` generates operations, and `driver` applies them
//! to both a real core and the reference `model`.

mod check;
mod driver;
mod expiry;
mod model;
mod regressions;
mod replies;
mod settlement;
mod workload;

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};

use self::model::Coverage;
use self::workload::Workload;
use crate::{FAILURES_MAX, default_seeds, env_number};

const SEEDS: u64 = 2_000;

/// Runs one seed and returns its coverage counters. Panics are converted to errors.
fn run(seed: u64, trace: bool) -> Result<Coverage, String> {
    let outcome = catch_unwind(AssertUnwindSafe(|| {
        let mut workload = Workload::new(seed, trace);
        workload.run().map(|()| workload.coverage())
    }));
    outcome.unwrap_or_else(|panic| {
        let text = panic.downcast_ref::<String>().cloned();
        let text = text.or_else(|| panic.downcast_ref::<&str>().map(|text| (*text).to_owned()));
        Err(text.unwrap_or_else(|| "a panic".to_owned()))
    })
}

/// Runs seeds until none remain or [`FAILURES_MAX`] have failed.
fn run_seeds(seeds: u64, next: &AtomicU64, failed: &AtomicU64, coverage: &Mutex<Vec<u64>>) {
    while failed.load(Ordering::Relaxed) < FAILURES_MAX {
        let seed = next.fetch_add(1, Ordering::Relaxed);
        if seed >= seeds {
            return;
        }
        match run(seed, false) {
            Ok(by_seed) => {
                let mut sums = coverage.lock().expect("lock is not poisoned");
                sums.resize(by_seed.by_name().len(), 0);
                for (sum, (_, times)) in sums.iter_mut().zip(by_seed.by_name()) {
                    *sum += times;
                }
            }
            Err(err) => {
                failed.fetch_add(1, Ordering::Relaxed);
                eprintln!(
                    "seed {seed} failed: {err}\nreplay it, with every step: \
                     QUEEN_SIM_SEED={seed} cargo test --test simulation -- --nocapture"
                );
            }
        }
    }
}

#[test]
fn single_shard_matches_model() {
    if let Some(seed) = env_number("QUEEN_SIM_SEED") {
        let outcome = run(seed, true);
        assert!(outcome.is_ok(), "seed {seed}: {outcome:?}");
        return;
    }
    let seeds = env_number("QUEEN_SIM_SEEDS").unwrap_or(default_seeds(SEEDS));
    let (next, failed) = (AtomicU64::new(0), AtomicU64::new(0));
    let coverage = Mutex::new(Vec::new());
    let threads = std::thread::available_parallelism().map_or(1, usize::from);
    std::thread::scope(|scope| {
        for _ in 0..threads {
            scope.spawn(|| run_seeds(seeds, &next, &failed, &coverage));
        }
    });
    let failed = failed.into_inner();
    assert_eq!(failed, 0, "seeds failed, see above");
    let sums = coverage.into_inner().expect("lock is not poisoned");
    for ((name, _), times) in Coverage::default().by_name().iter().zip(sums) {
        eprintln!("{times:>12}  {name}");
        assert!(times > 0 || seeds < default_seeds(SEEDS), "no run reached: {name}");
    }
}

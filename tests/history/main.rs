//! Records client operations on a cluster under random faults, then checks the recorded history.
//!
//! Clients also abandon some requests, by close, half-close or reset.
//!
//! `caches` is a second test, of topics and their gaps. Each has a cluster of three brokers, a
//! PostgreSQL primary and a synchronous standby. Run them with
//! `cargo test --test history -- --nocapture`.
//!
//! | Variable | Effect |
//! |---|---|
//! | `QUEEN_HISTORY_SECONDS` | How long faults are injected; by default 60, and one round for `caches`. |
//! | `QUEEN_HISTORY_SEED` | Repeats a run's sequence of faults, though not its thread timing. |
//! | `QUEEN_HISTORY_UNFENCED=1` | Disables the term check, which must make the test fail. |

mod admin_workload;
mod cache_workload;
mod caches;
mod call_workload;
mod checker;
mod cluster;
mod ephemeral_workload;
mod faults;
mod operations;
mod state_workload;
mod transfer_workload;
mod workload;

use queen_test_support as support;

use std::sync::Mutex;
use std::time::Duration;

use fastrand::Rng;

use crate::cluster::ReplicatedCluster;
use crate::faults::Injector;
use crate::workload::Workload;

/// The tests take turns, because an overloaded machine can get a broker evicted.
static ONE_CLUSTER: Mutex<()> = Mutex::new(());

fn setting(name: &str) -> Option<u64> {
    let value = std::env::var(name).ok()?;
    Some(value.parse().unwrap_or_else(|_| panic!("{name} must be an integer")))
}

fn seeded_rng() -> Rng {
    let seed = setting("QUEEN_HISTORY_SEED").unwrap_or_else(|| fastrand::u64(..));
    eprintln!("QUEEN_HISTORY_SEED={seed}");
    Rng::with_seed(seed)
}

#[test]
fn guarantees_hold_under_random_faults() {
    let _exclusive = ONE_CLUSTER.lock();
    let duration = Duration::from_secs(setting("QUEEN_HISTORY_SECONDS").unwrap_or(60));
    let mut rng = seeded_rng();
    let seed = rng.get_seed();

    let mut cluster = ReplicatedCluster::start();
    if setting("QUEEN_HISTORY_UNFENCED") == Some(1) {
        cluster.primary.execute(
            "CREATE OR REPLACE FUNCTION queen.check_term(expected bigint) RETURNS void
             LANGUAGE plpgsql AS 'BEGIN END'",
        );
    }
    let workload = Workload::new(&cluster);
    workload.run_during(&workload::all_operations(), rng.fork(), || {
        for (index, fault) in faults::schedule(rng.fork()).enumerate() {
            if index >= faults::REQUIRED.len() && workload.now() >= duration {
                break;
            }
            eprintln!("{:7.1?} {}; next: {fault:?}", workload.now(), workload.history());
            Injector { cluster: &mut cluster, workload: &workload, rng: rng.fork() }.inject(fault);
        }
    });
    cluster.wait_until_drained();
    let history = workload.finish();
    eprintln!("finished: {history}");

    let violations = checker::check(&history);
    checker::print(&violations);
    assert!(violations.is_empty(), "the history is invalid; QUEEN_HISTORY_SEED={seed}");
}

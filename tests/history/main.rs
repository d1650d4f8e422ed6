//! Records client operations on a cluster under random faults, then checks the recorded history.
//!
//! Clients also abandon some requests, by close, half-close or reset.
//!
//! The cluster has three brokers, a PostgreSQL primary and a synchronous standby. Run it with
//! `cargo test --test history -- --nocapture`.
//!
//! | Variable | Effect |
//! |---|---|
//! | `QUEEN_HISTORY_SECONDS` | How long faults are injected; 60 by default. |
//! | `QUEEN_HISTORY_SEED` | Repeats a run's sequence of faults, though not its thread timing. |
//! | `QUEEN_HISTORY_UNFENCED=1` | Disables the term check, which must make the test fail. |

mod admin_workload;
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

use std::time::Duration;

use fastrand::Rng;

use crate::cluster::Cluster;
use crate::faults::Injector;
use crate::workload::Workload;

fn setting(name: &str) -> Option<u64> {
    let value = std::env::var(name).ok()?;
    Some(value.parse().unwrap_or_else(|_| panic!("{name} must be an integer")))
}

#[test]
fn guarantees_hold_under_random_faults() {
    let seed = setting("QUEEN_HISTORY_SEED").unwrap_or_else(|| fastrand::u64(..));
    let duration = Duration::from_secs(setting("QUEEN_HISTORY_SECONDS").unwrap_or(60));
    eprintln!("QUEEN_HISTORY_SEED={seed}");
    let mut rng = Rng::with_seed(seed);

    let mut cluster = Cluster::start();
    if setting("QUEEN_HISTORY_UNFENCED") == Some(1) {
        cluster.primary.execute(
            "CREATE OR REPLACE FUNCTION queen.check_term(expected bigint) RETURNS void
             LANGUAGE plpgsql AS 'BEGIN END'",
        );
    }
    let workload = Workload::new(&cluster);
    workload.run_during(rng.fork(), || {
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
    for same_rule in violations.chunk_by(|a, b| a.rule == b.rule) {
        eprintln!(
            "{} violations of {:?}; the first: {}",
            same_rule.len(),
            same_rule[0].rule,
            same_rule[0].detail
        );
    }
    assert!(violations.is_empty(), "the history is invalid; QUEEN_HISTORY_SEED={seed}");
}

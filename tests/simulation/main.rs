//! Deterministic simulation of the ephemeral class, with seeded workloads and a manual clock.
//!
//! - [`single_shard`] compares one core with a reference model after every step (2,000 seeds).
//! - [`mesh`] runs several cores with random frame delivery and audits the history that clients
//!   observed (5,000 seeds).
//! - [`messaging`] runs calls on several brokers, with moves and failing links (400 seeds).
//! - [`exclusion`] runs the rule that routes around broken links, on three to five brokers (100 seeds).
//! - [`catalog`] interleaves persisted declarations with other commands.
//!
//! Without `QUEEN_TEST_FULL`, a tenth of the seeds run.
//! `QUEEN_SIM_SEEDS=100000` sets the number of single-shard seeds, and `QUEEN_SIM_SEED=7` replays
//! one with tracing. `QUEEN_SIM_MESH_SEEDS` and `QUEEN_SIM_MESH_SEED` do the same for the mesh,
//! and `QUEEN_SIM_MESSAGING_SEEDS` and `QUEEN_SIM_MESSAGING_SEED` for calls.
//! `QUEEN_SIM_EXCLUSION_SEEDS` sets the number of random cases for exclusion.

mod catalog;
mod effect_hash;
mod exclusion;
mod mesh;
mod messaging;
mod random;
mod requests;
mod shortage;
mod single_shard;

/// Returns a formatted error unless the condition is true.
macro_rules! ensure {
    ($condition:expr, $($text:tt)+) => {
        if !$condition {
            return Err(format!($($text)+));
        }
    };
}
pub(crate) use ensure;

/// A run stops after this many failing seeds, so that one long run can report several bugs.
const FAILURES_MAX: u64 = 20;

fn env_number(variable: &str) -> Option<u64> {
    let text = std::env::var(variable).ok()?;
    Some(text.parse().expect("a number of seeds, or a seed"))
}

/// The number of seeds to run, unless a variable sets it. A test that calls this must match
/// `seeded_tests` in `tests/extended.sh`.
fn default_seeds(full: u64) -> u64 {
    if std::env::var_os("QUEEN_TEST_FULL").is_some() { full } else { full.div_ceil(10) }
}

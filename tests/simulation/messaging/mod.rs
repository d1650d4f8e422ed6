//! Calls and topics on several brokers with several shards each.
//!
//! `cluster` delivers the messages in a random order, moves queues and breaks links. `calls` runs
//! random clients on it and checks what they observe, and `scenarios`, `steering`, `workloads` and `broadcasts` have fixed cases. `topics`
//! does both with the clients of `audience`. `observers` compares runs with and without them. `sessions` sends encoded frames through sessions.

mod audience;
mod broadcasts;
mod calls;
mod clients;
mod cluster;
mod observers;
mod refusals;
mod restarts;
mod scenarios;
mod sessions;
mod steering;
mod topics;
mod workloads;

use crate::{FAILURES_MAX, default_seeds, env_number};

/// Runs the seeds that the environment selects, or `0..seeds`.
fn run_seeds(seeds: u64, mut run: impl FnMut(u64)) {
    let seeds = match env_number("QUEEN_SIM_MESSAGING_SEED") {
        Some(seed) => seed..seed + 1,
        None => 0..env_number("QUEEN_SIM_MESSAGING_SEEDS").unwrap_or(default_seeds(seeds)),
    };
    let fails =
        |&seed: &u64| std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| run(seed))).is_err();
    let failed = Vec::from_iter(seeds.filter(fails).take(FAILURES_MAX as usize));
    assert!(failed.is_empty(), "replay with QUEEN_SIM_MESSAGING_SEED: {failed:?}");
}

//! Sends seeded random requests to every route and frames to sessions, for two tenants, and
//! abandons many of them.
//!
//! A run fails if a broker exits or panics, responds with 500, hangs, shows one tenant the data of
//! the other, or still holds memory, connections or long polls after the cleanup.
//!
//! `QUEEN_RANDOM_API_SECONDS` sets the duration of the traffic, and `QUEEN_RANDOM_API_SEED` repeats
//! the random choices of a run. Timing is not repeated, so a failure may take several attempts.

mod generator;
mod routes;
mod session_requests;
mod sessions;
mod state;
mod traffic;

use std::thread;
use std::time::{Duration, Instant};

use fastrand::Rng;
use rustix::process::Signal;

use crate::support::data_dir::{signal, suspend};
use crate::support::poll::{sleep, step};
use crate::support::token::SECRET;
use crate::support::{Broker, BrokerBuilder, Database, Setup, eventually_within};
use traffic::Traffic;

const CLIENTS: usize = 8;

/// Far longer than any timeout in the broker that a request of this test can reach.
const HANG_TIMEOUT: Duration = Duration::from_secs(120);

#[test]
#[ignore = "slow"]
fn one_broker_survives_random_requests() {
    run(1, 4);
}

#[test]
#[ignore = "slow"]
fn two_brokers_survive_random_requests_kills_and_freezes() {
    run(2, 2);
}

fn setting(name: &str) -> Option<u64> {
    let text = std::env::var(name).ok()?;
    Some(text.parse().expect(name))
}

fn run(broker_count: usize, shards: u16) {
    let seed = setting("QUEEN_RANDOM_API_SEED").unwrap_or_else(|| fastrand::u64(..));
    let duration = Duration::from_secs(setting("QUEEN_RANDOM_API_SECONDS").unwrap_or(4));
    eprintln!("QUEEN_RANDOM_API_SEED={seed}");
    let mut rng = Rng::with_seed(seed);

    let database = Database::create();
    let builder = BrokerBuilder::new(Setup::with_shards(shards))
        .set("QUEEN_DURABLE", "on")
        .set("DATABASE_URL", database.url())
        .set("JWT_ENABLED", "on")
        .set("JWT_SECRET", SECRET)
        .set("QUEEN_TENANCY_HEADER", "on")
        .set("QUEEN_EPHEMERAL_REQUIRE_GRANT", "off")
        // A pop that races with a move leaves an empty queue on the former owner until it is idle.
        .set("QUEEN_EPHEMERAL_IMPLICIT_IDLE_S", 20)
        .set("POP_DEFAULT_TIMEOUT_MS", 20)
        .set("RETENTION_INTERVAL", 500);
    let mut brokers = Vec::from_iter((0..broker_count).map(|_| builder.clone().start()));
    state::prepare(&brokers);

    let traffic = Traffic::new(&brokers);
    thread::scope(|scope| {
        let _stop = traffic.stop_on_drop();
        for _ in 0..CLIENTS {
            let rng = rng.fork();
            scope.spawn(|| traffic.run_client(rng));
        }
        let deadline = Instant::now() + duration;
        while Instant::now() < deadline && !traffic.is_stopped() {
            // Even a short run has a fault with traffic after it.
            let interval = Duration::from_millis(rng.u64(1_000..10_000)).min(duration / 2);
            let next_fault = Instant::now() + interval;
            while Instant::now() < next_fault.min(deadline) && !traffic.is_stopped() {
                brokers.iter().for_each(assert_running);
                step();
            }
            if brokers.len() > 1 {
                inject_fault(&mut brokers, &mut rng, deadline);
            }
        }
        eventually_within(HANG_TIMEOUT, "a random request succeeds", || {
            traffic.has_succeeded() || traffic.is_stopped()
        });
    });
    traffic.print_coverage();
    state::clean_up(&brokers);
    brokers.iter().for_each(assert_running);
}

fn assert_running(broker: &Broker) {
    assert!(broker.is_running(), "a broker exited");
    assert!(!broker.output().contains("panicked"), "a broker panicked");
}

/// Freezes one broker, kills and restarts the other, or does both at once.
fn inject_fault(brokers: &mut [Broker], rng: &mut Rng, deadline: Instant) {
    // Long enough for the other broker to evict the frozen one.
    const LONG_FREEZE: Duration = Duration::from_secs(8);
    rng.shuffle(brokers);
    let [frozen, killed] = brokers else {
        unreachable!("faults need two brokers");
    };
    let (freezes, kills) = pick(rng, &[(true, false), (false, true), (true, true)]);
    let mut pause = Duration::from_millis(rng.u64(20..300));
    if rng.u8(..8) == 0 && Instant::now() + LONG_FREEZE < deadline {
        pause = LONG_FREEZE;
    }
    assert_running(killed);
    if freezes {
        suspend(frozen.pid());
    }
    sleep(pause / 2);
    if kills {
        assert_running(killed);
        killed.kill();
    }
    sleep(pause / 2);
    signal(frozen.pid(), Signal::CONT);
    if kills {
        *killed = killed.restart();
    }
}

fn pick<T: Copy>(rng: &mut Rng, choices: &[T]) -> T {
    choices[rng.usize(..choices.len())]
}

fn chance(rng: &mut Rng, percent: u8) -> bool {
    rng.u8(..100) < percent
}

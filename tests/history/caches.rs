//! Runs caches under the faults in which topics report every loss: those that leave PostgreSQL
//! running. After each fault the writers pause, and the caches must become fresh.

use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use fastrand::Rng;

use crate::cache_workload::{self, CACHES, Cache, TOPIC_KINDS, TOPICS};
use crate::checker::caches::CacheHistory;
use crate::checker::{self, Rule};
use crate::cluster::{BROKERS, RECOVERY_TIMEOUT, ReplicatedCluster};
use crate::faults::sleep_up_to;
use crate::support::eventually_within;
use crate::support::poll::sleep;
use crate::workload::Workload;

#[derive(Clone, Copy, Debug)]
enum Fault {
    Kill,
    FreezeBriefly,
    FreezeUntilEvicted,
    RollingRestart,
    CutPeerLinks,
}

/// The time between two faults, in which each gap must be exactly where its messages are missing.
const CALM_PERIOD: Duration = Duration::from_millis(1_500);
/// The member lists do not show whether a broker has learned that another one has rejoined.
const ADOPTION_MARGIN: Duration = Duration::from_millis(500);
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(30);
/// One round of faults is usually enough for every kind of cache to lose a message.
const ROUNDS_TO_LOSE_MESSAGES: usize = 4;

#[test]
fn every_loss_is_reported_by_a_gap() {
    let _exclusive = crate::ONE_CLUSTER.lock();
    let mut rng = crate::seeded_rng();
    let duration = Duration::from_secs(crate::setting("QUEEN_HISTORY_SECONDS").unwrap_or(0));
    let mut cluster = ReplicatedCluster::start();
    cache_workload::declare_topics(&cluster.nodes[0].broker);
    let workload = &Workload::new(&cluster);
    let mut injector = Injector { cluster: &mut cluster, workload, rng: rng.fork() };
    run_clients_during(workload, rng.fork(), || {
        for round in 1.. {
            let mut faults = [
                Fault::Kill,
                Fault::FreezeBriefly,
                Fault::FreezeUntilEvicted,
                Fault::RollingRestart,
                Fault::CutPeerLinks,
            ];
            rng.shuffle(&mut faults);
            for fault in faults {
                sleep(CALM_PERIOD);
                injector.inject(fault);
                let counts = wait_until_valid(workload).counts();
                eprintln!("{:7.1?} after {fault:?}: {counts:?}", workload.now());
            }
            match check_gaps_were_needed(&wait_until_valid(workload)) {
                Ok(()) if workload.now() >= duration => break,
                Ok(()) => {}
                Err(problem) => assert!(round < ROUNDS_TO_LOSE_MESSAGES, "{problem}"),
            }
        }
    });
}

fn run_clients_during(workload: &Workload, mut rng: Rng, body: impl FnOnce()) {
    let stopped = &AtomicBool::new(false);
    thread::scope(|scope| {
        for topic in TOPICS {
            for name in CACHES {
                let cache = Cache { workload, topic, name, rng: rng.fork(), stopped };
                scope.spawn(|| cache.run());
            }
        }
        let writers = || workload.run_during(&cache_workload::OPERATIONS, rng, body);
        let result = catch_unwind(AssertUnwindSafe(writers));
        stopped.store(true, Ordering::Relaxed);
        result.unwrap_or_else(|panic| resume_unwind(panic));
    });
}

/// Pauses the writers until the caches have caught up, and returns the history so far.
fn wait_until_valid(workload: &Workload) -> CacheHistory {
    let _paused = workload.pause();
    let deadline = Instant::now() + CATCH_UP_TIMEOUT;
    loop {
        let history = workload.history().caches.clone();
        let violations = history.check();
        if violations.is_empty() {
            return history;
        }
        if Instant::now() > deadline {
            checker::print(&violations);
            panic!("the history is invalid; moves: {:?}", history.moves);
        }
        sleep(Duration::from_millis(100));
    }
}

/// Checks that the caches have lost messages in each way, and that the checker rejects the
/// same history without the broker's gaps.
fn check_gaps_were_needed(history: &CacheHistory) -> Result<(), String> {
    for kind in TOPIC_KINDS {
        let counts = history.select(kind).counts();
        if counts.messages == 0 || counts.losses == 0 || counts.gaps == 0 {
            return Err(format!("the caches of {kind} topics have only {counts:?}"));
        }
    }
    let violations = history.clone().without_gaps().check();
    for rule in [Rule::GapsMarkLosses, Rule::GapsFollowLosses, Rule::FreshCaches] {
        if violations.iter().all(|violation| violation.rule != rule) {
            return Err(format!("the caches satisfy {rule:?} without gaps"));
        }
    }
    Ok(())
}

struct Injector<'a> {
    cluster: &'a mut ReplicatedCluster,
    workload: &'a Workload,
    rng: Rng,
}

impl Injector<'_> {
    fn inject(&mut self, fault: Fault) {
        let victim = self.rng.usize(..BROKERS);
        let started = self.workload.now();
        let nodes = &self.cluster.nodes;
        match fault {
            Fault::Kill => {
                nodes[victim].kill();
                sleep_up_to(&mut self.rng, 2_000);
                self.restart(victim, started);
            }
            Fault::FreezeBriefly => {
                nodes[victim].broker.while_stopped(|| sleep_up_to(&mut self.rng, 2_500));
                // The peers may still exclude it, until they have heard from it again.
                sleep(ADOPTION_MARGIN);
                self.wait_for_rejoin(victim, started, started);
            }
            Fault::FreezeUntilEvicted => {
                nodes[victim].broker.while_stopped(|| {
                    eventually_within(RECOVERY_TIMEOUT, "the broker is evicted", || {
                        nodes[(victim + 1) % BROKERS].broker.cluster_brokers().len() < BROKERS
                    });
                    sleep_up_to(&mut self.rng, 1_000);
                });
                self.wait_for_rejoin(victim, started, started);
            }
            Fault::RollingRestart => {
                for broker in 0..BROKERS {
                    let started = self.workload.now();
                    self.cluster.nodes[broker].broker.terminate();
                    self.restart(broker, started);
                }
            }
            Fault::CutPeerLinks => {
                for _ in 0..6 {
                    nodes[self.rng.usize(..BROKERS)].from_peers.cut();
                    sleep_up_to(&mut self.rng, 400);
                }
            }
        }
    }

    fn restart(&mut self, broker: usize, moving_since: Duration) {
        let absent_since = self.workload.now();
        self.cluster.nodes[broker].restart();
        self.wait_for_rejoin(broker, moving_since, absent_since);
    }

    fn wait_for_rejoin(&self, broker: usize, moving_since: Duration, absent_since: Duration) {
        // An excluded broker is listed and reachable, but its queues have yet to move back.
        eventually_within(RECOVERY_TIMEOUT, "no broker is excluded", || {
            let mut members = self.cluster.nodes.iter().flat_map(|it| it.broker.cluster_brokers());
            members.all(|member| member["excluded"] == false)
        });
        self.cluster.wait_for_brokers();
        sleep(ADOPTION_MARGIN);
        let now = self.workload.now();
        let caches = &mut self.workload.history().caches;
        caches.moves.push(moving_since..now);
        caches.absences.push((broker, absent_since..now));
    }
}

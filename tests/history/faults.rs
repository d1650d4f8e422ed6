//! The faults. Each is undone before the next begins, but the cluster may still be recovering.

use std::time::Duration;

use fastrand::Rng;
use rustix::process::Signal;

use crate::cluster::{BROKERS, RECOVERY_TIMEOUT, ReplicatedCluster};
use crate::state_workload::MAX_TIMER_DELAY_MS;
use crate::support::data_dir::{DataDir, copy, signal};
use crate::support::eventually_within;
use crate::support::poll::sleep;
use crate::workload::{Session, Workload};

#[derive(Clone, Copy, Debug)]
pub(crate) enum Fault {
    KillBroker,
    TerminateBroker,
    FreezeBroker,
    CutConnections,
    /// Separates a broker from PostgreSQL, from its peers, or from both.
    IsolateBroker,
    /// A broker receives the requests of its peers, but its responses do not reach them.
    OneWayCut,
    /// Separates a broker from PostgreSQL until it has been evicted.
    LoseDatabase,
    /// Restarts a broker while none reaches PostgreSQL.
    RestartDuringOutage,
    DelayCommit,
    CrashPrimary,
    FreezeStandby,
    PromoteStandby,
    /// Rolls a broker's data directory back to a copy, as restoring a disk snapshot does.
    RestoreDataDir,
}

/// Every run includes these, however short it is.
pub(crate) const REQUIRED: [Fault; 9] = [
    Fault::KillBroker,
    Fault::FreezeBroker,
    Fault::CutConnections,
    Fault::OneWayCut,
    Fault::LoseDatabase,
    Fault::RestartDuringOutage,
    Fault::DelayCommit,
    Fault::PromoteStandby,
    Fault::RestoreDataDir,
];
const OTHERS: [Fault; 4] =
    [Fault::TerminateBroker, Fault::IsolateBroker, Fault::CrashPrimary, Fault::FreezeStandby];

/// Longer than the 5 s after which a silent broker is evicted.
const LONG_FAULT_MS: u64 = 8_000;

/// Returns every fault once, the required ones first, and then random faults forever.
pub(crate) fn schedule(mut rng: Rng) -> impl Iterator<Item = Fault> {
    let mut all = [&REQUIRED[..], &OTHERS].concat();
    rng.shuffle(&mut all[..REQUIRED.len()]);
    rng.shuffle(&mut all[REQUIRED.len()..]);
    all.clone().into_iter().chain(std::iter::repeat_with(move || all[rng.usize(..all.len())]))
}

pub(crate) struct Injector<'a> {
    pub(crate) cluster: &'a mut ReplicatedCluster,
    pub(crate) workload: &'a Workload,
    pub(crate) rng: Rng,
}

impl Injector<'_> {
    pub(crate) fn inject(mut self, fault: Fault) {
        if self.rng.bool() {
            self.cluster.wait_until_drained();
        }
        let victim = match self.rng.u8(..3) {
            0 => self.rng.usize(..BROKERS),
            _ => self.cluster.leader(),
        };
        let (rng, node) = (&mut self.rng, &mut self.cluster.nodes[victim]);
        sleep_up_to(rng, 2_000);
        match fault {
            Fault::KillBroker => {
                node.kill();
                sleep_up_to(rng, 2_000);
                node.restart();
            }
            Fault::TerminateBroker => {
                node.broker.terminate();
                node.restart();
            }
            Fault::FreezeBroker => {
                signal(node.broker.pid(), Signal::STOP);
                sleep_up_to(rng, LONG_FAULT_MS);
                signal(node.broker.pid(), Signal::CONT);
            }
            Fault::CutConnections => {
                for _ in 0..8 {
                    [&node.to_database, &node.from_peers][rng.usize(..2)].cut();
                    sleep_up_to(rng, 600);
                }
            }
            Fault::IsolateBroker => {
                let links = [&node.to_database, &node.from_peers];
                let links = &links[rng.choice([0..1, 1..2, 0..2]).unwrap()];
                links.iter().for_each(|link| link.set_blocked(true));
                sleep_up_to(rng, LONG_FAULT_MS);
                links.iter().for_each(|link| link.set_blocked(false));
            }
            Fault::OneWayCut => {
                node.from_peers.set_responses_blocked(true);
                sleep_up_to(rng, LONG_FAULT_MS);
                node.from_peers.cut();
                node.from_peers.set_responses_blocked(false);
            }
            Fault::LoseDatabase => self.lose_database(victim),
            Fault::RestartDuringOutage => self.restart_during_outage(victim),
            Fault::CrashPrimary => {
                self.cluster.primary.server().kill_all();
                sleep_up_to(rng, 2_000);
                // By now the broker has spooled pushes, which must survive its own crash.
                node.kill();
                self.cluster.primary.server().restart();
                node.restart();
            }
            Fault::FreezeStandby => {
                self.cluster.standby.server().hang();
                sleep_up_to(rng, 4_000);
                self.cluster.standby.server().resume();
            }
            Fault::DelayCommit => self.delay_commit(),
            Fault::PromoteStandby => self.promote_standby(),
            Fault::RestoreDataDir => self.restore_data_dir(victim),
        }
    }

    fn lose_database(&mut self, victim: usize) {
        // A broker that has not joined is not ready either.
        self.cluster.wait_for_brokers();
        let node = &self.cluster.nodes[victim];
        node.to_database.set_blocked(true);
        node.to_database.cut();
        eventually_within(RECOVERY_TIMEOUT, "the broker is evicted", || {
            node.broker.plain_client().get("/readyz").status == 503
        });
        sleep_up_to(&mut self.rng, 2_000);
        node.to_database.set_blocked(false);
    }

    fn restart_during_outage(&mut self, victim: usize) {
        self.cluster.wait_for_brokers();
        self.cluster.disconnect_database();
        let node = &mut self.cluster.nodes[victim];
        node.kill();
        node.restart();
        sleep_up_to(&mut self.rng, 2_000);
        self.cluster.reconnect_database();
    }

    /// Delays a leader's commit in the network until its successor has moved the same cursor further.
    /// Only the term check keeps that commit from moving the cursor back.
    fn delay_commit(&mut self) {
        // The batch must contain no push, or a primary key would reject it even without the check.
        let paused = self.workload.pause();
        self.cluster.wait_until_drained();
        // A timer that fires is also a push.
        sleep(Duration::from_millis(MAX_TIMER_DELAY_MS));
        let old_leader = self.cluster.leader();
        let mut session = Session::new(self.workload, old_leader, self.rng.fork());
        // Has the leader prepare its statements, so that the next thing it sends is the commit.
        for _ in 0..10 {
            let lease = session.push_and_pop();
            session.ack(&lease);
        }
        let lease = session.push_and_pop();
        self.cluster.nodes[old_leader].to_database.set_blocked(true);
        session.ack(&lease);
        drop(paused);
        eventually_within(RECOVERY_TIMEOUT, "the next leader advances the cursor", || {
            self.workload.has_acked_beyond(&lease)
        });

        // The successor's cache would mask the damage, so force a third term to load the cursor.
        let successor = self.cluster.leader();
        self.cluster.nodes[successor].kill();
        self.cluster.nodes[old_leader].to_database.set_blocked(false);
        self.cluster.nodes[successor].restart();
    }

    /// The broker spools pushes before the copy is taken, after that, and after it is restored.
    fn restore_data_dir(&mut self, victim: usize) {
        let snapshot = DataDir::empty();
        self.spool_pushes(victim);
        // Otherwise the copy has messages that will have been replayed when it is restored.
        if self.rng.bool() {
            let _paused = self.workload.pause();
            self.cluster.wait_until_drained();
        }
        let node = &mut self.cluster.nodes[victim];
        node.kill();
        copy(node.broker.data_dir(), snapshot.data());
        node.restart();
        self.spool_pushes(victim);

        // Messages that are only in the replaced directory would be lost with it.
        let paused = self.workload.pause();
        self.cluster.wait_until_drained();
        let node = &mut self.cluster.nodes[victim];
        node.kill();
        std::fs::remove_dir_all(node.broker.data_dir()).unwrap();
        copy(snapshot.data(), node.broker.data_dir());
        node.restart();
        drop(paused);
        self.spool_pushes(victim);
        let _paused = self.workload.pause();
        self.cluster.wait_until_drained();
    }

    /// Separates all brokers from PostgreSQL until `broker` has spooled a push.
    fn spool_pushes(&mut self, broker: usize) {
        let spooled = self.workload.count_spooled(broker);
        self.cluster.disconnect_database();
        eventually_within(RECOVERY_TIMEOUT, "a push is spooled", || {
            self.workload.count_spooled(broker) > spooled
        });
        sleep_up_to(&mut self.rng, 1_000);
        self.cluster.reconnect_database();
    }

    /// Fails over while the primary has unreplicated commits. In half of the cases the old primary
    /// keeps running, so that for a while the brokers disagree about which server to use.
    fn promote_standby(&mut self) {
        let ReplicatedCluster { nodes, primary, standby } = &mut *self.cluster;
        if self.rng.bool() {
            standby.server().stop_immediately();
            sleep_up_to(&mut self.rng, 3_000);
            primary.server().kill_all();
            standby.server().restart();
        }
        standby.server().promote();
        let new_standby = standby.start_standby();
        let mut links = nodes.each_ref().map(|node| &node.to_database);
        self.rng.shuffle(&mut links);
        for link in links {
            link.set_target(standby.server().port());
            if self.rng.bool() {
                link.cut();
            }
            sleep_up_to(&mut self.rng, 3_000);
        }
        *primary = std::mem::replace(standby, new_standby);
    }
}

pub(crate) fn sleep_up_to(rng: &mut Rng, max_ms: u64) {
    sleep(Duration::from_millis(rng.u64(max_ms / 4..=max_ms)));
}

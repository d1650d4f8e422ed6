//! Brokers that run the real [`Exclusion`] rule, on a model of the links and of PostgreSQL.

use std::collections::BTreeSet;

use crate::random::Random;
use queen_cluster::{Assessment, Exclusion, JoinState};
use queen_types::{BrokerNumber, Placement, PlacementKey, TenantId};

const EVICTION_MS: u64 = 5_000;
const QUEUES: usize = 300;

#[derive(Default)]
pub(super) struct Broker {
    rule: Exclusion,
    view: Placement,
    is_dead: bool,
    paused_until_ms: u64,
    next_heartbeat_ms: u64,
    next_ping_ms: u64,
}

struct Row {
    number: BrokerNumber,
    broker: usize,
    heartbeat_ms: u64,
    is_excluded: bool,
}

pub(super) struct Cluster {
    pub(super) random: Random,
    /// Every process that has been started. Its index is its incarnation.
    brokers: Vec<Broker>,
    /// The first broker of each pair has no working link to the second.
    pub(super) cuts: BTreeSet<[usize; 2]>,
    pub(super) is_database_up: bool,
    /// The last time at which no broker could observe the heartbeats.
    unobserved_ms: u64,
    rows: Vec<Row>,
    pub(super) joins: BrokerNumber,
    now_ms: u64,
}

impl Cluster {
    pub(super) fn formed(seed: u64, size: usize) -> Cluster {
        let mut cluster = Cluster {
            random: Random::new(seed),
            brokers: Vec::new(),
            cuts: BTreeSet::new(),
            is_database_up: true,
            unobserved_ms: 0,
            rows: Vec::new(),
            joins: 0,
            now_ms: 0,
        };
        (0..size).for_each(|_| _ = cluster.start());
        cluster.run(2_000);
        cluster
    }

    pub(super) fn start(&mut self) -> usize {
        self.brokers.push(Broker::default());
        self.brokers.len() - 1
    }

    pub(super) fn kill(&mut self, broker: usize) {
        self.brokers[broker].is_dead = true;
    }

    pub(super) fn stop(&mut self, broker: usize) {
        for peer in self.running() {
            if let Some(number) = self.link(peer, broker) {
                self.brokers[peer].rule.on_stopping(number);
            }
        }
        if self.is_database_up {
            self.rows.retain(|row| row.broker != broker);
        }
        self.kill(broker);
    }

    pub(super) fn pause(&mut self, broker: usize, duration_ms: u64) {
        self.brokers[broker].paused_until_ms = self.now_ms + duration_ms;
    }

    pub(super) fn cut(&mut self, first: usize, second: usize) {
        self.cuts.extend([[first, second], [second, first]]);
    }

    pub(super) fn running(&self) -> Vec<usize> {
        (0..self.brokers.len()).filter(|&broker| !self.brokers[broker].is_dead).collect()
    }

    /// The number under which `from` has a working link to `to`.
    fn link(&self, from: usize, to: usize) -> Option<BrokerNumber> {
        let mut members = self.brokers[from].view.incarnations.iter();
        let &(number, _) = members.find(|&&(_, incarnation)| incarnation == to as u64)?;
        (!self.brokers[to].is_dead && !self.cuts.contains(&[from, to])).then_some(number)
    }

    pub(super) fn run(&mut self, duration_ms: u64) {
        for _ in 0..duration_ms / Exclusion::TICK_MS {
            self.now_ms += Exclusion::TICK_MS;
            let mut awake = self.running();
            awake.retain(|&broker| self.brokers[broker].paused_until_ms < self.now_ms);
            if awake.is_empty() || !self.is_database_up {
                self.unobserved_ms = self.now_ms;
            }
            for &broker in &awake {
                if self.is_database_up && self.brokers[broker].next_heartbeat_ms <= self.now_ms {
                    self.brokers[broker].next_heartbeat_ms = self.next_time_ms();
                    self.heartbeat(broker);
                }
                if self.brokers[broker].next_ping_ms <= self.now_ms {
                    self.brokers[broker].next_ping_ms = self.next_time_ms();
                    self.ping(broker);
                }
                self.brokers[broker].rule.tick();
            }
        }
    }

    fn next_time_ms(&mut self) -> u64 {
        self.now_ms + self.random.between(150, 320)
    }

    fn ping(&mut self, sender: usize) {
        let report = self.brokers[sender].rule.report();
        for receiver in self.running().into_iter().filter(|&it| it != sender) {
            if let Some(number) = self.link(receiver, sender) {
                self.brokers[sender].rule.on_link_accepted();
                self.brokers[receiver].rule.on_heard(number);
                self.brokers[receiver].rule.on_report(number, report.clone());
            }
        }
    }

    fn heartbeat(&mut self, broker: usize) {
        let (assessment, now_ms) = (self.assess(broker), self.now_ms);
        self.rows.retain(|row| {
            let has_failed = row.heartbeat_ms.max(self.unobserved_ms) + EVICTION_MS < now_ms;
            if row.broker == broker { !assessment.should_rejoin } else { !has_failed }
        });
        if self.rows.iter().all(|row| row.broker != broker) {
            self.joins += 1;
            self.rows.push(Row { number: self.joins, broker, heartbeat_ms: 0, is_excluded: false });
        }
        let Broker { rule, view, .. } = &mut self.brokers[broker];
        *view = Placement { last_joined: self.joins, ..Placement::default() };
        for row in &mut self.rows {
            row.is_excluded |= assessment.excluded.contains(&row.number);
            if row.broker == broker {
                row.heartbeat_ms = now_ms;
                view.local = Some(row.number);
            }
            view.owners.push(row.number);
            view.incarnations.push((row.number, row.broker as u64));
            rule.on_heartbeat(row.number, row.heartbeat_ms as i64);
        }
        let excluded = self.rows.iter().filter(|row| row.is_excluded).map(|row| row.number);
        rule.set_view(view.clone(), &Vec::from_iter(excluded));
    }

    pub(super) fn assess(&self, broker: usize) -> Assessment {
        self.brokers[broker].rule.assess()
    }

    fn members(&self) -> Vec<usize> {
        self.running().into_iter().filter(|&it| self.brokers[it].view.local.is_some()).collect()
    }

    /// The brokers that pass `/readyz`.
    pub(super) fn ready(&self) -> Vec<usize> {
        let is_ready = |&it: &usize| {
            matches!(self.assess(it).join_state, JoinState::Joined | JoinState::Isolated)
        };
        self.members().into_iter().filter(is_ready).collect()
    }

    /// The percentage of the queues that each of these brokers can serve.
    pub(super) fn served_percent(&self, brokers: &[usize]) -> Vec<usize> {
        self.served_with(brokers, |broker| self.assess(broker).placement)
    }

    /// The same for all members, if they placed queues by PostgreSQL's view alone.
    pub(super) fn served_percent_without_exclusion(&self) -> Vec<usize> {
        self.served_with(&self.members(), |broker| self.brokers[broker].view.clone())
    }

    fn served_with(&self, brokers: &[usize], placement: impl Fn(usize) -> Placement) -> Vec<usize> {
        let placements = Vec::from_iter((0..self.brokers.len()).map(placement));
        let keys = Vec::from_iter(
            (0..QUEUES).map(|it| PlacementKey::new(TenantId::DEFAULT, &it.to_string())),
        );
        let serves = |broker: usize, key| {
            let Some(number) = placements[broker].remote_owner(key) else { return true };
            (0..self.brokers.len())
                .any(|it| self.link(broker, it) == Some(number) && placements[it].owns(key))
        };
        let served = |&broker: &usize| keys.iter().filter(|&&key| serves(broker, key)).count();
        brokers.iter().map(|broker| 100 * served(broker) / QUEUES).collect()
    }

    pub(super) fn describe(&self) -> String {
        let brokers = self.running().into_iter().map(|it| format!("\n{it}: {:?}", self.assess(it)));
        format!(
            "cuts {:?}, database {}{}",
            self.cuts,
            self.is_database_up,
            String::from_iter(brokers)
        )
    }
}

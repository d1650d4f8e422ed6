//! Takes a broker out of the placement of ephemeral queues when its links have failed.
//!
//! PostgreSQL cannot see a broken link, and it can be down. Brokers therefore tell each other which
//! members they *hear*, which means that they receive data on a link that they have opened. Two
//! members are a *broken pair* if either does not hear the other. A broker that hears a majority
//! *excludes* the owner with the most broken pairs.
//!
//! No agreement is needed: exclusions spread to all members and are never withdrawn, so the brokers
//! converge. A wrong one costs the contents of ephemeral queues, but nothing durable. An excluded
//! broker joins again under a new number once its links work.
//!
//! This module does no I/O. It counts ticks instead of reading a clock, so a pause of this process
//! does not make the other members look silent.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::timing::{
    ABSENT_MS, DEAD_MS, EXCLUSION_TICK_MS, FIRST_CONTACT_MS, REJOIN_DELAYS_MS, STABLE_MS, STALL_MS,
    SUSPICION_MS, UNREACHABLE_MS,
};
use queen_types::{BrokerNumber, Placement};

/// The body of a broker's pings.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct LinkReport {
    /// The time since it has heard each member. Omits one that it is about to contact.
    silence_ms: BTreeMap<BrokerNumber, u64>,
    /// The time since the latest sign of life that it knows of each member.
    absence_ms: BTreeMap<BrokerNumber, u64>,
    excluded: Vec<BrokerNumber>,
}

/// Whether this broker is a member of the cluster, according to the latest view that it knows.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum JoinState {
    /// It has not reached the database yet, and serves all queues by itself.
    #[default]
    Pending,
    /// It has joined, but no other broker has connected to it yet.
    Unconfirmed,
    Joined,
    /// It reaches fewer than half of the members, but may be among the last that work.
    Isolated,
    /// Its links have failed, and other brokers have taken over its queues.
    Excluded,
    /// It has lost the database, and a peer has reported its eviction.
    Evicted,
    /// Its heartbeats have stopped for long enough to be evicted, and the database is not the cause.
    Lapsed,
}

/// What a broker concludes from the links.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Assessment {
    /// The placement in force.
    pub placement: Placement,
    pub excluded: Vec<BrokerNumber>,
    /// The first broker of each pair cannot reach the second.
    pub unreachable: Vec<[BrokerNumber; 2]>,
    pub join_state: JoinState,
    /// This broker is excluded, and should now join under a new number.
    pub should_rejoin: bool,
}

/// One broker's knowledge of the links between all members.
#[derive(Debug, Default)]
pub struct Exclusion {
    /// The placement according to PostgreSQL.
    view: Placement,
    /// Includes this broker, unless it has been evicted.
    members: BTreeMap<BrokerNumber, Member>,
    suspect: Option<BrokerNumber>,
    suspected_ms: u64,
    /// Another member has connected to this process, or it was the first member.
    is_confirmed: bool,
    /// For how long this broker and every owner have heard each other since its exclusion.
    healed_ms: u64,
    /// The time since this broker was last excluded.
    stable_ms: u64,
    /// Indexes [`REJOIN_DELAYS_MS`].
    recent_rejoins: usize,
}

#[derive(Debug, Default)]
struct Member {
    was_heard: bool,
    silence_ms: u64,
    /// The time since any broker has heard it, or its heartbeat counter has changed.
    absence_ms: u64,
    heartbeats: i64,
    report: LinkReport,
    is_stopping: bool,
    is_excluded: bool,
}

impl Member {
    fn known_silence_ms(&self) -> Option<u64> {
        (self.was_heard || self.silence_ms > FIRST_CONTACT_MS).then_some(self.silence_ms)
    }

    fn is_heard(&self) -> bool {
        self.was_heard && self.silence_ms <= STALL_MS
    }

    fn is_reachable(&self) -> bool {
        self.silence_ms <= UNREACHABLE_MS
    }

    fn is_owner(&self) -> bool {
        !self.is_stopping && !self.is_excluded
    }

    fn is_live_owner(&self) -> bool {
        self.is_owner() && self.absence_ms <= DEAD_MS
    }

    /// A broker that exits while PostgreSQL is down remains in the view.
    fn has_exited(&self) -> bool {
        self.is_stopping && !self.is_reachable()
    }
}

/// The inputs. Those about a broker that is not a member are ignored.
impl Exclusion {
    /// The interval between calls of [`Self::tick`].
    pub const TICK_MS: u64 = EXCLUSION_TICK_MS;

    /// Adopts the members and the exclusions that PostgreSQL has stored.
    pub fn set_view(&mut self, view: Placement, excluded: &[BrokerNumber]) {
        if view.local != self.view.local && self.is_excluded() {
            self.recent_rejoins = (self.recent_rejoins + 1).min(REJOIN_DELAYS_MS.len() - 1);
        }
        let mut previous = std::mem::take(&mut self.members);
        for identity @ (number, _) in &view.incarnations {
            // A database that has lost commits assigns their numbers again.
            let known =
                previous.remove(number).filter(|_| self.view.incarnations.contains(identity));
            let mut member = known.unwrap_or_default();
            member.is_stopping |= !view.owners.contains(number);
            member.is_excluded |= excluded.contains(number);
            self.members.insert(*number, member);
        }
        self.is_confirmed |= view.owners.first() == view.local.as_ref();
        self.view = view;
    }

    /// Records that data has arrived on a link that this broker has opened.
    pub fn on_heard(&mut self, broker: BrokerNumber) {
        self.members.entry(broker).and_modify(|member| {
            member.was_heard = true;
            member.silence_ms = 0;
            member.absence_ms = 0;
        });
    }

    pub fn on_report(&mut self, broker: BrokerNumber, report: LinkReport) {
        for &excluded in &report.excluded {
            self.members.entry(excluded).and_modify(|member| member.is_excluded = true);
        }
        for (&number, absence_ms) in &report.absence_ms {
            // Counting the transit keeps two brokers from renewing each other's knowledge for ever.
            let known_ms = absence_ms.saturating_add(Self::TICK_MS);
            self.members.entry(number).and_modify(|it| it.absence_ms = it.absence_ms.min(known_ms));
        }
        self.members.entry(broker).and_modify(|member| member.report = report);
    }

    /// Records that a peer has opened a link, which proves this broker's address and protocol.
    pub fn on_link_accepted(&mut self) {
        self.is_confirmed = true;
    }

    pub fn on_stopping(&mut self, broker: BrokerNumber) {
        self.members.entry(broker).and_modify(|member| member.is_stopping = true);
    }

    /// Records the heartbeat counter in a broker's row.
    pub fn on_heartbeat(&mut self, broker: BrokerNumber, heartbeats: i64) {
        if let Some(member) = self.members.get_mut(&broker)
            && std::mem::replace(&mut member.heartbeats, heartbeats) != heartbeats
        {
            member.absence_ms = 0;
        }
    }

    /// Advances the time, and excludes an owner that has been the suspect for long enough.
    pub fn tick(&mut self) {
        let Some(local) = self.view.local else { return };
        self.on_heard(local);
        for member in self.members.values_mut() {
            member.silence_ms += Self::TICK_MS;
            member.absence_ms += Self::TICK_MS;
        }

        // The decision of a broker that the others do not hear would not spread.
        let may_decide = self.members.contains_key(&local) && !self.is_absent(local);
        let suspect = self.choose_suspect().filter(|_| may_decide);
        extend_or_reset(&mut self.suspected_ms, suspect == self.suspect);
        self.suspect = suspect;
        if let Some(suspect) = suspect.filter(|_| self.suspected_ms >= SUSPICION_MS) {
            self.members.entry(suspect).and_modify(|member| member.is_excluded = true);
        }

        // A report counts only while its sender is heard, so this covers both directions.
        let is_healed =
            self.select(Member::is_owner).all(|owner| self.hears([owner, local]) == Some(true));
        let is_excluded = self.is_excluded();
        extend_or_reset(&mut self.healed_ms, is_excluded && is_healed);
        extend_or_reset(&mut self.stable_ms, !is_excluded);
        if self.stable_ms >= STABLE_MS {
            self.recent_rejoins = 0;
        }
    }
}

/// Measures for how long a condition has held without interruption.
fn extend_or_reset(duration_ms: &mut u64, holds: bool) {
    *duration_ms = if holds { *duration_ms + Exclusion::TICK_MS } else { 0 };
}

/// The conclusions.
impl Exclusion {
    pub fn report(&self) -> LinkReport {
        let members = self.members.iter();
        let silence_ms = members.filter_map(|(&number, it)| Some((number, it.known_silence_ms()?)));
        LinkReport {
            silence_ms: silence_ms.collect(),
            absence_ms: self.members.iter().map(|(&number, it)| (number, it.absence_ms)).collect(),
            excluded: self.select(|member| member.is_excluded).collect(),
        }
    }

    pub fn assess(&self) -> Assessment {
        let is_unreachable = |&pair: &[BrokerNumber; 2]| {
            self.silence_ms(pair) > Some(UNREACHABLE_MS)
                && pair.iter().all(|broker| !self.members[broker].is_stopping)
        };
        let has_healed = self.healed_ms >= REJOIN_DELAYS_MS[self.recent_rejoins];
        Assessment {
            placement: self.placement(),
            excluded: self.select(|member| member.is_excluded).collect(),
            unreachable: self.pairs().filter(is_unreachable).collect(),
            join_state: self.join_state(),
            should_rejoin: self.is_excluded() && (has_healed || self.count(Member::is_owner) == 0),
        }
    }

    /// The view without the excluded members. If owners have died and cannot be excluded, the
    /// excluded members that are reachable stand in, since a cluster that had excluded nobody would
    /// still be served by them. This ends when PostgreSQL evicts the dead owners.
    fn placement(&self) -> Placement {
        let has_majority = 2 * self.count(Member::is_reachable) > self.cluster_size();
        let live_owners = self.count(Member::is_live_owner);
        let has_dead_owner = live_owners < self.count(Member::is_owner);
        let is_removed = |member: &Member| {
            if has_majority && live_owners == 0 {
                !member.is_reachable()
            } else if !has_majority && (live_owners == 0 || has_dead_owner) {
                member.is_excluded && !member.is_reachable()
            } else {
                member.is_excluded
            }
        };
        let removed = Vec::from_iter(self.select(|it| is_removed(it) || it.has_exited()));
        let stopping = Vec::from_iter(self.select(|it| it.is_stopping));
        let mut placement = self.view.clone();
        placement.incarnations.retain(|(broker, _)| !removed.contains(broker));
        placement.owners.retain(|broker| !removed.contains(broker) && !stopping.contains(broker));
        placement
    }

    /// A broker leaves the rotation only in favour of a live owner, so one always remains in it.
    fn join_state(&self) -> JoinState {
        match self.select(Member::is_live_owner).next() {
            Some(_) if self.is_excluded() => JoinState::Excluded,
            Some(oldest) if !self.is_confirmed && Some(oldest) != self.view.local => {
                JoinState::Unconfirmed
            }
            _ if 2 * self.count(Member::is_reachable) < self.cluster_size() => JoinState::Isolated,
            _ => JoinState::Joined,
        }
    }

    /// Of the owners with the most broken pairs, chooses one that shows no sign of life, or else the
    /// newest.
    fn choose_suspect(&self) -> Option<BrokerNumber> {
        if self.cluster_size() < 3 || 2 * self.count(Member::is_heard) <= self.cluster_size() {
            return None;
        }
        let broken_pairs = |owner| {
            let is_broken = |&other: &BrokerNumber| {
                self.hears([owner, other]) == Some(false)
                    || self.hears([other, owner]) == Some(false)
            };
            self.select(Member::is_owner).filter(is_broken).count()
        };
        let ranks =
            self.select(Member::is_owner).map(|it| (broken_pairs(it), self.is_absent(it), it));
        ranks.max().filter(|&(pairs, ..)| pairs > 0).map(|(.., owner)| owner)
    }

    /// Whether the peers know of no recent sign of life of a member, which may be this broker.
    fn is_absent(&self, broker: BrokerNumber) -> bool {
        let peers = self.members.values().filter(|member| member.is_heard());
        let absence_ms = peers.filter_map(|peer| peer.report.absence_ms.get(&broker)).min();
        absence_ms.is_some_and(|&absence_ms| absence_ms > ABSENT_MS)
    }

    /// The time since the first member has heard the second, if this broker knows it.
    fn silence_ms(&self, [from, to]: [BrokerNumber; 2]) -> Option<u64> {
        if Some(from) == self.view.local {
            return self.members[&to].known_silence_ms();
        }
        let reporter = self.members.get(&from).filter(|member| member.is_heard())?;
        reporter.report.silence_ms.get(&to).copied()
    }

    fn hears(&self, pair: [BrokerNumber; 2]) -> Option<bool> {
        self.silence_ms(pair).map(|silence_ms| silence_ms <= STALL_MS)
    }

    fn pairs(&self) -> impl Iterator<Item = [BrokerNumber; 2]> {
        let all = || self.members.keys().copied();
        all().flat_map(move |from| all().map(move |to| [from, to])).filter(|[from, to]| from != to)
    }

    fn is_excluded(&self) -> bool {
        self.select(|member| member.is_excluded).any(|broker| Some(broker) == self.view.local)
    }

    fn cluster_size(&self) -> usize {
        self.count(|member| !member.has_exited())
    }

    fn count(&self, is_match: impl Fn(&Member) -> bool) -> usize {
        self.select(is_match).count()
    }

    fn select(&self, is_match: impl Fn(&Member) -> bool) -> impl Iterator<Item = BrokerNumber> {
        self.members.iter().filter(move |(_, member)| is_match(member)).map(|(&number, _)| number)
    }
}

//! Judges what happens to one queue by the delivery rules of `docs/internals/queues.md`.
//!
//! The oracle predicts no loss. It keeps a reference to each payload, sees when the broker frees one,
//! and requires a rule that allows it. Unlike `depth`, that does not wake dormant cursors.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use queen_ephemeral::types::Depth;
use queen_types::{MonoTime, QUEUE_MODE_GROUP};

use crate::mesh::Coverage;
use crate::mesh::broker::IDLE_MS;

pub(super) type Room = &'static str;
pub(super) type Name = &'static str;

/// The broker may notice this much later that a cursor is abandoned, or a message old.
const DELAY_MS: u64 = 200;

#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Options {
    pub(super) is_declared: bool,
    pub(super) drops_oldest: bool,
    pub(super) ttl_ms: Option<u64>,
    pub(super) group_expires_ms: Option<u64>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Mode {
    #[default]
    AutoAck,
    Ack,
    Transient,
}

/// The limits that were reached since the last observation.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Shortage {
    pub(super) queue: bool,
    pub(super) broker: bool,
    pub(super) overhead: bool,
}

/// A message that counts towards the length of the queue.
pub(super) struct Message {
    payload: Bytes,
    room: Room,
    pushed: MonoTime,
    expires: MonoTime,
    needed_by: BTreeSet<Name>,
    consumed_by: BTreeSet<Name>,
    nacked_by: BTreeSet<Name>,
}

#[derive(Debug, Default)]
pub(super) struct Group {
    mode: Mode,
    last_use: MonoTime,
    /// The last pop of each room that the group holds by name, and the last one without a room.
    pops: BTreeMap<Option<Room>, MonoTime>,
    skipped: u64,
    /// Further losses, which the rules allow `skipped` to omit.
    maybe_skipped: u64,
    /// The rooms whose next pop must report a gap.
    gaps: BTreeSet<Option<Room>>,
    /// The rooms whose next pop must not.
    no_gaps: BTreeSet<Option<Room>>,
}

impl Group {
    fn holds(&self, room: Option<Room>) -> bool {
        self.pops.contains_key(&None) || self.pops.contains_key(&room)
    }

    fn last_use_of(&self, room: Option<Room>) -> MonoTime {
        if self.holds(None) && self.mode != Mode::AutoAck {
            return self.last_use;
        }
        *self.pops.get(&room).max(self.pops.get(&None)).expect("the group holds the room")
    }

    fn add_gap(&mut self, room: Option<Room>) {
        self.gaps.insert(room);
        self.no_gaps.clear();
    }

    pub(super) fn needs_gap(&self, room: Option<Room>) -> bool {
        self.gaps.iter().any(|&it| room.is_none() || it == room)
    }
}

#[derive(Default)]
pub(super) struct Oracle {
    pub(super) options: Options,
    pub(super) now: MonoTime,
    pub(super) shortage: Shortage,
    /// The last use of the queue.
    pub(super) last_use: MonoTime,
    /// The end of the idle time after the last pop in [`Mode::AutoAck`].
    pub(super) read_until: MonoTime,
    /// The rooms that a pop has named, unless it was transient.
    pub(super) asked: BTreeSet<Room>,
    pub(super) has_acks: bool,
    pub(super) messages: BTreeMap<u64, Message>,
    pub(super) groups: BTreeMap<Name, Group>,
    /// Outlasts the cursors, unless they have expired or their group was deleted by a command.
    pub(super) consumed: BTreeSet<(Name, Room, u64)>,
    pub(super) coverage: Coverage,
}

impl Oracle {
    pub(super) fn cover(&mut self, label: &'static str) {
        *self.coverage.entry(label).or_default() += 1;
    }

    pub(super) fn unexpired(&self) -> u64 {
        self.messages.values().filter(|it| it.expires > self.now).count() as u64
    }

    pub(super) fn push(&mut self, number: u64, room: Room, payload: Bytes, ttl_ms: Option<u64>) {
        let ttl_ms = ttl_ms.into_iter().chain(self.options.ttl_ms).min();
        let readers = self.groups.iter().filter(|(_, group)| group.holds(Some(room)));
        let message = Message {
            payload,
            room,
            pushed: self.now,
            expires: ttl_ms.map_or(MonoTime::NEVER, |ms| self.now.ttl_deadline(ms)),
            needed_by: readers.map(|(&name, _)| name).collect(),
            consumed_by: BTreeSet::new(),
            nacked_by: BTreeSet::new(),
        };
        self.messages.insert(number, message);
    }

    /// Records that a pop starts, or is still waiting.
    pub(super) fn pop(&mut self, name: Name, mode: Mode, room: Option<Room>) {
        let group = self.groups.entry(name).or_insert_with(|| Group { mode, ..Group::default() });
        if !group.holds(room) {
            group.add_gap(room);
            for message in self.messages.values_mut() {
                if room.is_none_or(|it| it == message.room) && !group.holds(Some(message.room)) {
                    message.needed_by.insert(name);
                }
            }
        } else if room.is_none() && group.pops[&None].after_ms(IDLE_MS) <= self.now {
            group.no_gaps.clear();
        }
        self.asked.extend(room.filter(|_| mode != Mode::Transient));
        group.pops.insert(room, self.now);
        group.last_use = self.now;
        self.last_use = self.now;
        if mode == Mode::AutoAck {
            self.read_until = self.now.after_ms(IDLE_MS);
        }
    }

    /// Records a delivery. A message that is not listed was lingering.
    pub(super) fn receive(&mut self, name: Name, room: Room, number: u64, is_consumed: bool) {
        assert!(!self.consumed.contains(&(name, room, number)), "{name} got {number} again");
        if is_consumed {
            self.consumed.insert((name, room, number));
        }
        let Some(message) = self.messages.get_mut(&number) else {
            return self.cover("lingering message");
        };
        if !is_consumed {
            message.nacked_by.insert(name);
            return;
        }
        assert!(message.needed_by.remove(name), "{name} does not need {number}");
        message.consumed_by.insert(name);
        if message.needed_by.is_empty() {
            self.messages.remove(&number);
        }
    }

    /// Checks that a pop which found nothing, or is still waiting, has left nothing behind.
    pub(super) fn check_drained(&self, name: Name, room: Option<Room>) {
        for (number, message) in &self.messages {
            let is_available =
                room.is_none_or(|it| it == message.room) && message.expires > self.now;
            assert!(!is_available || !message.needed_by.contains(name), "{name} lacks {number}");
        }
    }

    pub(super) fn check_gap(&mut self, name: Name, room: Option<Room>, gap: bool) {
        let group = self.groups.get_mut(name).expect("the group has just popped");
        let holds_all = group.holds(None);
        if gap {
            assert!(!group.no_gaps.contains(&room), "{name} got a false gap in {room:?}");
            group.gaps.retain(|&it| !holds_all && it != room);
        } else if !group.needs_gap(room) && holds_all == room.is_none() {
            group.no_gaps.insert(room);
        }
    }

    fn abandoned_at(&self, group: &Group, room: Option<Room>) -> MonoTime {
        let Options { is_declared, drops_oldest, ttl_ms, .. } = self.options;
        let unused_ms = match group.mode {
            _ if drops_oldest => Some(IDLE_MS),
            Mode::Transient => Some(IDLE_MS),
            Mode::AutoAck if !is_declared => Some(IDLE_MS),
            _ => ttl_ms.map(|ms| ms.max(IDLE_MS)),
        };
        unused_ms.map_or(MonoTime::NEVER, |ms| group.last_use_of(room).after_ms(ms))
    }

    /// Rule 12: the time from which the message may be skipped.
    fn skippable_at(&self, message: &Message) -> MonoTime {
        let groups = message.needed_by.iter().map(|name| &self.groups[name]);
        let at = groups.map(|group| self.abandoned_at(group, Some(message.room))).max();
        at.filter(|_| !message.consumed_by.is_empty()).unwrap_or(MonoTime::NEVER)
    }

    /// Rule 14: the time from which a full queue that is being read may drop the message.
    fn unattended_at(&self, message: &Message) -> MonoTime {
        let groups = || self.groups.values();
        if self.options.is_declared
            || !self.asked.contains(message.room)
            || groups().any(|it| it.mode == Mode::Ack)
        {
            return MonoTime::NEVER;
        }
        let room = Some(message.room);
        let times = groups().filter(|it| it.holds(room)).map(|it| self.abandoned_at(it, room));
        times.fold(message.pushed.after_ms(IDLE_MS), MonoTime::max)
    }

    fn cause_of_loss(&self, number: u64) -> Option<&'static str> {
        let message = &self.messages[&number];
        let Shortage { queue, broker, overhead } = self.shortage;
        let is_oldest = self.messages.keys().next() == Some(&number);
        let evicts = self.options.drops_oldest;
        let may_skip = self.skippable_at(message) <= self.now;
        let causes = [
            (message.expires <= self.now, "expiry"),
            (queue && evicts && is_oldest, "eviction"),
            (queue && !evicts && may_skip, "skip for the queue"),
            (broker && may_skip, "skip for the broker"),
            (overhead && may_skip, "skip for overhead"),
            (
                queue && self.now < self.read_until && self.unattended_at(message) <= self.now,
                "unattended message",
            ),
        ];
        causes.into_iter().find(|(applies, _)| *applies).map(|(_, cause)| cause)
    }

    /// Accounts for the freed messages whose loss a rule allows. `shrunk` names the groups that have
    /// lost a cursor at the same time, and so perhaps before the message.
    pub(super) fn record_losses(&mut self, shrunk: &[Name]) {
        let freed = self.messages.iter().filter(|(_, it)| it.payload.is_unique());
        for number in Vec::from_iter(freed.map(|(&number, _)| number)) {
            let Some(cause) = self.cause_of_loss(number) else {
                continue;
            };
            self.cover(cause);
            let message = self.messages.remove(&number).unwrap();
            for name in message.needed_by {
                let group = self.groups.get_mut(name).unwrap();
                group.add_gap(Some(message.room));
                let may_be_evicted = self.shortage.queue && self.options.drops_oldest;
                if shrunk.contains(&name) || (may_be_evicted && message.nacked_by.contains(name)) {
                    group.maybe_skipped += 1;
                } else {
                    group.skipped += 1;
                }
            }
        }
    }

    /// Checks that no other message is missing, and that no expired cursor keeps one.
    pub(super) fn check_stored(&self, length: u64) {
        for (number, message) in &self.messages {
            assert!(!message.payload.is_unique(), "no rule allows the loss of {number}");
            for name in &message.needed_by {
                let group = &self.groups[name];
                // A group that names no partition expires as a whole.
                let is_named = self.holds(name).1 > 0;
                let last_use =
                    if is_named { group.last_use_of(Some(message.room)) } else { group.last_use };
                let since = last_use.max(message.pushed);
                let is_overdue = |ms| since.after_ms(ms + DELAY_MS) < self.now;
                assert!(
                    !self.options.group_expires_ms.is_some_and(is_overdue),
                    "{name} keeps {number}"
                );
            }
        }
        assert_eq!(length, self.messages.len() as u64);
    }

    /// Checks that no rule could have made room for a rejected push.
    pub(super) fn check_rejection(&mut self, is_queue_full: bool) {
        // The broker may forget the pops of a deleted group.
        let is_reading =
            |it: &Group| it.mode == Mode::AutoAck && it.last_use.after_ms(IDLE_MS) > self.now;
        for (number, message) in &self.messages {
            let mut at = self.skippable_at(message);
            if is_queue_full && self.groups.values().any(is_reading) {
                at = at.min(self.unattended_at(message));
            }
            assert!(at.after_ms(DELAY_MS) > self.now, "{number} did not make room");
        }
        self.cover(if is_queue_full { "full queue" } else { "full broker" });
    }

    /// Whether the group holds all rooms, and how many it holds by name.
    pub(super) fn holds(&self, name: Name) -> (bool, usize) {
        let group = &self.groups[name];
        (group.holds(None), group.pops.keys().flatten().count())
    }

    fn has_expired(&self, group: &Group, room: Option<Room>) -> bool {
        let expires_ms = self.options.group_expires_ms;
        expires_ms.is_some_and(|ms| group.last_use_of(room).after_ms(ms) <= self.now)
    }

    fn cause_of_release(&self, name: Name, room: Option<Room>) -> Option<&'static str> {
        let group = &self.groups[name];
        let is_abandoned = self.abandoned_at(group, room) <= self.now;
        let is_empty = room.is_some()
            && self.messages.values().all(|it| Some(it.room) != room || it.payload.is_unique());
        // The other groups may have expired in the same event.
        let is_gone = |it: &Group| it.pops.keys().all(|&room| self.has_expired(it, room));
        let is_alone = self.groups.iter().all(|(&other, it)| other == name || is_gone(it));
        let is_promised = self.options.is_declared
            && name != QUEUE_MODE_GROUP
            && !is_abandoned
            && !is_alone
            && !group.holds(None);
        let is_idle = is_empty && !is_promised && group.pops[&room].after_ms(IDLE_MS) <= self.now;
        let is_dispensable = is_empty
            && (is_alone
                || group.holds(None)
                || (name == QUEUE_MODE_GROUP && group.mode != Mode::Ack));
        let causes = [
            (self.has_expired(group, room), "cursor expired"),
            (self.shortage.overhead && is_abandoned, "cursor deleted for overhead"),
            (is_idle, "partition collected"),
            (self.shortage.overhead && is_dispensable, "partition collected early"),
        ];
        causes.into_iter().find(|(applies, _)| *applies).map(|(_, cause)| cause)
    }

    /// Follows the broker, in which the group now has fewer [`Self::holds`]. Returns `false` if these
    /// do not show which cursors remain.
    pub(super) fn shrink(&mut self, name: Name, (holds_all, named): (bool, usize)) -> bool {
        let missing = self.holds(name).1 - named;
        let rooms = self.groups[name].pops.keys().copied().filter(|it| it.is_some() && missing > 0);
        let mut rooms =
            Vec::from_iter(rooms.filter(|&it| self.cause_of_release(name, it).is_some()));
        assert!(rooms.len() >= missing, "{name} lost a cursor: {:?}", self.groups[name]);
        if rooms.len() > missing {
            return false;
        }
        if self.holds(name).0 && !holds_all {
            rooms.push(None);
        }
        for room in rooms {
            let cause = self.cause_of_release(name, room);
            self.cover(cause.unwrap_or_else(|| panic!("{name} lost its cursors")));
            self.release(name, room, self.has_expired(&self.groups[name], room));
        }
        true
    }

    pub(super) fn delete_group(&mut self, name: Name) {
        while let Some(&room) = self.groups.get(name).and_then(|it| it.pops.keys().next()) {
            self.release(name, room, true);
        }
    }

    fn release(&mut self, name: Name, room: Option<Room>, may_repeat: bool) {
        let group = self.groups.get_mut(name).unwrap();
        group.pops.remove(&room);
        group.no_gaps.clear();
        if may_repeat {
            self.consumed.retain(|&(it, room, _)| it != name || group.holds(Some(room)));
        }
        self.messages.retain(|number, message| {
            if group.holds(Some(message.room)) {
                return true;
            }
            let has_consumed = message.consumed_by.remove(name);
            message.needed_by.remove(name);
            // If cursors end together, the order decides whether the message was consumed by all.
            if has_consumed && message.payload.is_unique() {
                return false;
            }
            assert!(may_repeat || !has_consumed, "{name} could get {number} again");
            let may_stay = self.options.group_expires_ms.is_some() && !message.payload.is_unique();
            !message.needed_by.is_empty() || message.consumed_by.is_empty() || may_stay
        });
        if group.pops.is_empty() {
            self.groups.remove(name);
        }
    }

    pub(super) fn reset(&mut self) {
        self.messages.clear();
        for group in self.groups.values_mut() {
            group.gaps.extend(group.pops.keys());
            group.no_gaps.clear();
        }
    }

    /// Rule 15.
    pub(super) fn remove_queue(&mut self) {
        // A queue that no named group reads may go at any age once it is empty.
        let is_disposable =
            self.unexpired() == 0 && self.groups.keys().all(|&it| it == QUEUE_MODE_GROUP);
        let is_idle = self.last_use.after_ms(IDLE_MS) <= self.now;
        assert!(
            !self.options.is_declared && (is_idle || (is_disposable && self.shortage.overhead))
        );
        if self.unexpired() > 0 {
            assert!(self.shortage.broker || self.shortage.overhead);
            let mut named = self.groups.iter().filter(|&(&name, _)| name != QUEUE_MODE_GROUP);
            assert!(!self.has_acks && named.all(|(_, it)| it.mode != Mode::Ack));
            self.cover("queue deleted for memory");
        }
        self.messages.clear();
        self.groups.clear();
    }

    /// Checks that each message which a cursor has not delivered is pending or skipped.
    pub(super) fn check_depth(&self, depth: &Depth) {
        for (name, group) in &self.groups {
            let row = depth.groups.iter().find(|it| *it.group == **name);
            let (pending, skipped) = row.map_or((0, 0), |it| (it.pending, it.skipped));
            let needed = self.messages.values().filter(|it| it.needed_by.contains(name));
            assert_eq!(pending, needed.count() as u64, "pending of {name}");
            let expected = group.skipped..=group.skipped + group.maybe_skipped;
            assert!(expected.contains(&skipped), "{name} has skipped {skipped}, not {expected:?}");
        }
    }
}

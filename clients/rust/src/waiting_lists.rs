//! The calls that the broker has rejected with `overloaded`, in one list for each service.
//!
//! A list lets its service have half as many calls at the broker as it had at the last rejection. A
//! large batch would otherwise keep the service's backlog full, which shuts out other callers.
//! Below that limit, each call that ends releases one that waits. The backlog can also be full of
//! other clients' calls, so the session's timer releases calls up to the limit, and raises the
//! limit while the broker accepts them.
//!
//! A call is *due* once half of the time that it had left at its rejection has passed. Calls are
//! released in that order, and a due call does not wait for the limit. While the broker rejects
//! calls, each probe sends only a few of the due ones.
//!
//! A batch can be written in full before its first rejection is read. So the calls beyond a *burst
//! limit* join the list unsent, and start a *trial*: the limit doubles at each probe but the first,
//! until the broker rejects a call. During a trial, new calls join the list too, which keeps their
//! order.

use std::collections::BTreeMap;
use std::hash::BuildHasher;
use std::mem;
use std::time::Duration;

use foldhash::HashMap;
use foldhash::fast::FixedState;
use tokio::sync::oneshot;
use tokio::time::Instant;

/// This many calls are not the cause of `overloaded`.
const FEW_CALLS: usize = 64;
/// Each probe doubles a lower limit. A higher one grows slowly, so that a batch leaves room in the
/// default backlog of 10,000 calls.
const MANY_CALLS: usize = 4096;
/// The first burst limit. It exceeds the default backlog, so that a batch gets a rejection within
/// it.
const BURST_CALLS: usize = 12_288;
/// This share of the limit beyond twice [`FEW_CALLS`] is released at once, so that the calls share
/// a write.
const RELEASE_DIVISOR: usize = 16;
const PROBE_INTERVAL_MIN: Duration = Duration::from_millis(20);
const PROBE_INTERVAL_MAX: Duration = Duration::from_millis(250);

/// The hash of a name, which is cheaper to keep for every call. A collision merges two lists.
#[derive(Clone, Copy, Default, PartialEq, Eq, Hash)]
pub(crate) struct ServiceKey(u64);

impl ServiceKey {
    pub(crate) fn new(name: &str) -> ServiceKey {
        ServiceKey(FixedState::default().hash_one(name))
    }
}

/// A call that is to wait.
pub(crate) struct Waiting {
    pub(crate) service: ServiceKey,
    pub(crate) due_at: Instant,
    /// The number of its earlier rejections.
    pub(crate) backoffs: u32,
}

#[derive(Default)]
struct WaitingList {
    /// By due time and ticket. A cancelled call has dropped its receiver.
    calls: BTreeMap<(Instant, u64), oneshot::Sender<()>>,
    last_ticket: u64,
    sent: usize,
    limit: usize,
    /// How often trials have doubled the burst limit.
    burst_doublings: u32,
    is_trial: bool,
    /// The ended calls that have yet to release one.
    vacancies: usize,
    backoffs: u32,
    /// Since the last probe.
    was_rejected: bool,
    probe_at: Option<Instant>,
}

impl WaitingList {
    fn add(&mut self, call: &Waiting, now: Instant) -> oneshot::Receiver<()> {
        self.limit = FEW_CALLS.max(self.sent / 2);
        (self.vacancies, self.was_rejected, self.is_trial) = (0, true, false);
        self.insert(call, now)
    }

    fn hold(&mut self, call: &Waiting, now: Instant) -> Option<oneshot::Receiver<()>> {
        let is_in_trial = self.is_trial && !self.calls.is_empty();
        if self.sent < self.burst_limit() && !is_in_trial {
            return None;
        }
        if self.calls.is_empty() {
            self.limit = self.burst_limit();
            (self.vacancies, self.was_rejected, self.is_trial) = (0, true, true);
        }
        Some(self.insert(call, now))
    }

    fn burst_limit(&self) -> usize {
        BURST_CALLS.saturating_mul(2usize.saturating_pow(self.burst_doublings))
    }

    fn insert(&mut self, call: &Waiting, now: Instant) -> oneshot::Receiver<()> {
        if self.calls.is_empty() {
            (self.backoffs, self.probe_at) = (call.backoffs, None);
        }
        let (sender, released) = oneshot::channel();
        self.last_ticket += 1;
        self.calls.insert((call.due_at, self.last_ticket), sender);
        if self.probe_at.is_none_or(|probe_at| call.due_at < probe_at) {
            self.schedule_probe(now);
        }
        released
    }

    /// Releases the first call that has not been cancelled, if `may_release` accepts its due time.
    fn release(&mut self, may_release: impl Fn(Instant) -> bool) -> bool {
        while let Some(first) = self.calls.first_entry()
            && may_release(first.key().0)
        {
            if first.remove().send(()).is_ok() {
                return true;
            }
        }
        false
    }

    fn on_ended(&mut self) {
        if self.release(|due_at| due_at <= Instant::now()) {
            return;
        }
        self.vacancies += usize::from(self.sent + self.vacancies < self.limit);
        if self.vacancies > self.limit.saturating_sub(2 * FEW_CALLS) / RELEASE_DIVISOR {
            for _ in 0..mem::take(&mut self.vacancies) {
                self.release(|_| true);
            }
        }
    }

    fn probe(&mut self, now: Instant) {
        self.vacancies = 0;
        let was_rejected = mem::take(&mut self.was_rejected);
        if !was_rejected && self.is_trial {
            self.burst_doublings += 1;
            self.limit = self.burst_limit();
        } else if !was_rejected && self.sent <= self.limit {
            self.limit = MANY_CALLS.min(2 * self.limit).max(self.limit + FEW_CALLS);
        }
        self.backoffs = self.backoffs.saturating_add(1);
        self.probe_at = None;
        let mut room = self.limit.saturating_sub(self.sent);
        while room > 0 && self.release(|_| true) {
            room -= 1;
        }
        let mut due_left = if was_rejected { FEW_CALLS } else { usize::MAX };
        while due_left > 0 && self.release(|due_at| due_at <= now) {
            due_left -= 1;
        }
        self.schedule_probe(now);
    }

    fn schedule_probe(&mut self, now: Instant) {
        let Some((&(due_at, _), _)) = self.calls.first_key_value() else { return };
        let backoff = PROBE_INTERVAL_MAX.min(PROBE_INTERVAL_MIN * (1 << self.backoffs.min(4)));
        let backoff = backoff.mul_f32(rand::random_range(0.5..1.0));
        let probe_at = now + backoff.min(PROBE_INTERVAL_MIN.max(due_at - now));
        self.probe_at = Some(self.probe_at.map_or(probe_at, |earlier| earlier.min(probe_at)));
    }

    fn is_unused(&self) -> bool {
        self.sent == 0 && self.calls.is_empty()
    }
}

/// Is empty until the first `overloaded` or burst, and again once no call is in progress. Calls are
/// counted only in between.
#[derive(Default)]
pub(crate) struct WaitingLists {
    lists: HashMap<ServiceKey, WaitingList>,
    /// No list has an earlier probe.
    pub(crate) next_probe: Option<Instant>,
}

impl WaitingLists {
    /// Returns a future that completes when the call is to be sent again. `sent` has the service of
    /// each call that awaits its outcome.
    pub(crate) fn add(
        &mut self,
        call: &Waiting,
        sent: impl Iterator<Item = ServiceKey>,
        now: Instant,
    ) -> oneshot::Receiver<()> {
        self.change(call.service, sent, |list| list.add(call, now))
    }

    /// Like [`Self::add`] for a new call, if it is beyond the burst limit.
    pub(crate) fn hold(
        &mut self,
        call: &Waiting,
        sent: impl Iterator<Item = ServiceKey>,
        now: Instant,
    ) -> Option<oneshot::Receiver<()>> {
        self.change(call.service, sent, |list| list.hold(call, now))
    }

    /// Whether [`Self::hold`] can add a call, if the session has `sent` calls to all services.
    pub(crate) fn may_hold(&self, sent: usize) -> bool {
        sent >= BURST_CALLS || self.next_probe.is_some()
    }

    fn change<T>(
        &mut self,
        service: ServiceKey,
        sent: impl Iterator<Item = ServiceKey>,
        change: impl FnOnce(&mut WaitingList) -> T,
    ) -> T {
        if self.lists.is_empty() {
            sent.for_each(|service| self.lists.entry(service).or_default().sent += 1);
        }
        let list = self.lists.entry(service).or_default();
        let result = change(list);
        self.next_probe = self.next_probe.into_iter().chain(list.probe_at).min();
        if list.is_unused() {
            self.lists.remove(&service);
        }
        result
    }

    pub(crate) fn on_sent(&mut self, service: ServiceKey) {
        if !self.lists.is_empty() {
            self.lists.entry(service).or_default().sent += 1;
        }
    }

    pub(crate) fn on_ended(&mut self, service: ServiceKey) {
        self.remove_sent(service, WaitingList::on_ended);
    }

    pub(crate) fn on_rejected(&mut self, service: ServiceKey) {
        self.remove_sent(service, |_| {});
    }

    fn remove_sent(&mut self, service: ServiceKey, then: impl FnOnce(&mut WaitingList)) {
        let Some(list) = self.lists.get_mut(&service) else { return };
        list.sent = list.sent.saturating_sub(1);
        then(list);
        if list.is_unused() {
            self.lists.remove(&service);
        }
    }

    pub(crate) fn probe(&mut self, now: Instant) {
        if self.next_probe.is_some_and(|next_probe| next_probe <= now) {
            self.lists.retain(|_, list| {
                if list.probe_at.is_some_and(|probe_at| probe_at <= now) {
                    list.probe(now);
                }
                !list.is_unused()
            });
            self.next_probe = self.lists.values().filter_map(|list| list.probe_at).min();
        }
    }
}

#[cfg(test)]
mod tests {
    use std::iter::repeat_n;

    use super::*;

    const HOUR: Duration = Duration::from_secs(3600);

    /// Returns the receivers of `count` calls to "q" that are due after `due_in`.
    fn reject(
        lists: &mut WaitingLists,
        sent: (&str, usize),
        count: usize,
        due_in: Duration,
    ) -> Vec<oneshot::Receiver<()>> {
        let now = Instant::now();
        let call = Waiting { service: ServiceKey::new("q"), due_at: now + due_in, backoffs: 0 };
        let sent = repeat_n(ServiceKey::new(sent.0), sent.1);
        (0..count).map(|_| lists.add(&call, sent.clone(), now)).collect()
    }

    fn released(calls: &[oneshot::Receiver<()>]) -> usize {
        calls.iter().filter(|call| !call.is_empty()).count()
    }

    fn probe(lists: &mut WaitingLists) {
        lists.probe(lists.next_probe.unwrap());
    }

    #[test]
    fn each_end_below_half_releases_the_most_urgent_call() {
        let mut lists = WaitingLists::default();
        let batch = reject(&mut lists, ("q", 200), 1000, 2 * HOUR);
        drop(reject(&mut lists, ("q", 200), 1, HOUR / 2));
        let urgent = reject(&mut lists, ("q", 200), 1, HOUR);
        (0..100).for_each(|_| lists.on_ended(ServiceKey::new("q")));
        probe(&mut lists);
        assert_eq!((released(&urgent), released(&batch)), (0, 0));
        lists.on_ended(ServiceKey::new("q"));
        assert_eq!((released(&urgent), released(&batch)), (1, 0));
        lists.on_ended(ServiceKey::new("q"));
        assert_eq!((released(&batch[..1]), released(&batch)), (1, 1));
    }

    #[test]
    fn service_that_others_have_filled_is_probed_with_few_calls() {
        let mut lists = WaitingLists::default();
        let batch = reject(&mut lists, ("other", 5000), 1000, HOUR);
        probe(&mut lists);
        assert_eq!(released(&batch), FEW_CALLS);
        (0..FEW_CALLS).for_each(|_| lists.on_sent(ServiceKey::new("q")));
        probe(&mut lists);
        assert_eq!(released(&batch), 2 * FEW_CALLS);
    }

    #[test]
    fn high_limit_grows_slowly() {
        let mut lists = WaitingLists::default();
        let batch = reject(&mut lists, ("q", 10_000), 1000, HOUR);
        (0..5000).for_each(|_| lists.on_ended(ServiceKey::new("q")));
        probe(&mut lists);
        probe(&mut lists);
        assert_eq!(released(&batch), FEW_CALLS);
    }

    #[test]
    fn calls_are_released_in_groups_under_a_high_limit() {
        let mut lists = WaitingLists::default();
        let batch = reject(&mut lists, ("q", 10_000), 1000, HOUR);
        (0..5304).for_each(|_| lists.on_ended(ServiceKey::new("q")));
        assert_eq!(released(&batch), 0);
        lists.on_ended(ServiceKey::new("q"));
        assert_eq!(released(&batch), 305);
    }

    #[test]
    fn burst_limit_doubles_until_a_rejection() {
        let (mut lists, service, now) =
            (WaitingLists::default(), ServiceKey::new("q"), Instant::now());
        let call = Waiting { service, due_at: now + HOUR, backoffs: 0 };
        let hold =
            |lists: &mut WaitingLists| lists.hold(&call, repeat_n(service, BURST_CALLS), now);
        let batch = Vec::from_iter((0..3 * BURST_CALLS).map(|_| hold(&mut lists).unwrap()));
        probe(&mut lists);
        assert_eq!(released(&batch), 0);
        probe(&mut lists);
        assert_eq!(released(&batch), BURST_CALLS);
        assert!(hold(&mut lists).is_some());
        (0..BURST_CALLS - 1).for_each(|_| lists.on_sent(service));
        let _rejected = reject(&mut lists, ("q", 0), 1, HOUR);
        (0..2).for_each(|_| probe(&mut lists));
        assert_eq!(released(&batch), BURST_CALLS);
        assert!(hold(&mut lists).is_none());
    }

    #[test]
    fn due_calls_do_not_wait_for_the_limit() {
        let mut lists = WaitingLists::default();
        let due = reject(&mut lists, ("q", 200), 1000, Duration::ZERO);
        probe(&mut lists);
        assert_eq!(released(&due), FEW_CALLS);
        probe(&mut lists);
        assert_eq!(released(&due), 1000);
        (0..200).for_each(|_| lists.on_ended(ServiceKey::new("q")));
        assert!(lists.lists.is_empty());
    }
}

//! The calls that the broker has rejected with `overloaded`, in one list for each service.
//! docs/internals/dispatch.md describes the rules, which all three libraries share.

use std::collections::BTreeMap;
use std::hash::BuildHasher;
use std::mem;
use std::time::Duration;

use foldhash::HashMap;
use foldhash::fast::FixedState;
use tokio::sync::oneshot;
use tokio::time::Instant;

/// This many calls are not the cause of `overloaded`.
const WINDOW_MIN: usize = 64;
/// Probes leave room in the default backlog of 10,000 calls.
const PROBED_WINDOW_MAX: usize = 4096;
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
    window: usize,
    backoffs: u32,
    /// Since the last probe.
    was_rejected: bool,
    probe_at: Option<Instant>,
}

impl WaitingList {
    fn add(&mut self, call: &Waiting, now: Instant) -> oneshot::Receiver<()> {
        self.window = WINDOW_MIN.max(self.sent / 2);
        self.was_rejected = true;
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
        if self.sent < self.window {
            self.window += 1;
            self.release(|_| true);
            self.release(|_| true);
        } else {
            self.release(|due_at| due_at <= Instant::now());
        }
    }

    fn probe(&mut self, now: Instant) {
        let was_rejected = mem::take(&mut self.was_rejected);
        if !was_rejected && self.sent <= self.window && self.window < PROBED_WINDOW_MAX {
            self.window = PROBED_WINDOW_MAX.min(2 * self.window);
        }
        self.backoffs = self.backoffs.saturating_add(1);
        self.probe_at = None;
        let mut room = self.window.saturating_sub(self.sent);
        while room > 0 && self.release(|_| true) {
            room -= 1;
        }
        let mut due_left = if was_rejected { WINDOW_MIN } else { usize::MAX };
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

/// Is empty until the first `overloaded`, and again once no call is in progress. Calls are counted
/// only in between.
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
        if self.lists.is_empty() {
            sent.for_each(|service| self.lists.entry(service).or_default().sent += 1);
        }
        let list = self.lists.entry(call.service).or_default();
        let released = list.add(call, now);
        self.next_probe = self.next_probe.into_iter().chain(list.probe_at).min();
        released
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
    fn each_end_below_half_releases_the_two_most_urgent_calls() {
        let mut lists = WaitingLists::default();
        let batch = reject(&mut lists, ("q", 200), 1000, 2 * HOUR);
        drop(reject(&mut lists, ("q", 200), 1, HOUR / 2));
        let urgent = reject(&mut lists, ("q", 200), 1, HOUR);
        (0..100).for_each(|_| lists.on_ended(ServiceKey::new("q")));
        probe(&mut lists);
        assert_eq!((released(&urgent), released(&batch)), (0, 0));
        lists.on_ended(ServiceKey::new("q"));
        assert_eq!((released(&urgent), released(&batch[..1]), released(&batch)), (1, 1, 1));
        (0..2).for_each(|_| lists.on_sent(ServiceKey::new("q")));
        lists.on_ended(ServiceKey::new("q"));
        assert_eq!((released(&batch[..3]), released(&batch)), (3, 3));
    }

    #[test]
    fn probes_double_the_window_until_it_is_large() {
        let mut lists = WaitingLists::default();
        let batch = reject(&mut lists, ("other", 5000), 5000, HOUR);
        let mut sent = 0;
        for window in [64, 128, 256, 512, 1024, 2048, 4096, 4096] {
            probe(&mut lists);
            assert_eq!(released(&batch), window);
            (sent..window).for_each(|_| lists.on_sent(ServiceKey::new("q")));
            sent = window;
        }
    }

    #[test]
    fn due_calls_do_not_wait_for_the_window() {
        let mut lists = WaitingLists::default();
        let due = reject(&mut lists, ("q", 200), 1000, Duration::ZERO);
        probe(&mut lists);
        assert_eq!(released(&due), WINDOW_MIN);
        lists.on_ended(ServiceKey::new("q"));
        assert_eq!(released(&due), WINDOW_MIN + 1);
        probe(&mut lists);
        assert_eq!(released(&due), 1000);
        (1..200).for_each(|_| lists.on_ended(ServiceKey::new("q")));
        assert!(lists.lists.is_empty());
    }
}

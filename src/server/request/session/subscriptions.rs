//! The subscriptions of one session, and their credit. This is only state: `operations` starts the
//! pops that it asks for, and `results` reports their outcome.
//!
//! A subscription has at most one pop in progress, for no more messages than it has credit. That
//! keeps credit exact across shards and brokers.

use std::collections::VecDeque;
use std::rc::Rc;

use hashbrown::HashMap;

use queen_ephemeral::api::session::subscriptions::Batch;
use queen_ephemeral::registry::OverheadCharge;
use queen_ephemeral::types::Pop;
use queen_types::{MonoTime, limits};

/// The id of a frame that waits for its result.
type Echo = Option<u32>;

const RETRY_DELAY_MS_MIN: u64 = 10;
const RETRY_DELAY_MS_MAX: u64 = 500;

/// A pop that ends sooner than this without messages was interrupted, and is not repeated at once.
const INTERRUPTED_MS: u64 = 100;

#[derive(Default)]
pub(super) struct Subscriptions {
    by_id: HashMap<u64, Subscription>,
    /// The subscriptions in [`State::Due`], oldest first.
    due: VecDeque<u64>,
    /// Likewise for [`State::Delayed`].
    delayed: Vec<u64>,
    is_retry_scheduled: bool,
    retry_delay_ms: u64,
    last_retry: MonoTime,
    /// The broker is stopping, so no further pop starts.
    is_stopped: bool,
}

struct Subscription {
    pop: Rc<Pop<'static>>,
    credit: u32,
    state: State,
    /// The `subscribe` frame, until its group is known to exist.
    opening: Option<Echo>,
    /// The `unsubscribe` frame that waits for the running pop.
    closing: Option<Echo>,
    _charge: OverheadCharge,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum State {
    /// It has no credit.
    Idle,
    Due,
    Running {
        since: MonoTime,
        has_credit: bool,
    },
    /// Its last pop has failed for a reason that will pass.
    Delayed,
}

impl Subscription {
    fn advance(&mut self, batch: Batch) {
        self.credit = self.credit.saturating_sub(batch.count);
        if let Some(position) = batch.position
            && let Some(subscriber) = &mut Rc::make_mut(&mut self.pop).subscriber
        {
            subscriber.position = position;
        }
    }
}

/// The outcome of a subscription's pop.
#[derive(Clone, Copy)]
pub(super) enum PopOutcome {
    /// The reply, which may be empty, was sent to the client.
    Delivered(Batch),
    /// The client is too far behind, so the messages were requeued.
    Requeued,
    /// The shard or the link to the owner is busy.
    Overloaded,
    /// Another error that will pass, such as a pause or a move of the queue.
    Unavailable,
    Failed,
}

/// What [`Subscriptions::finish_pop`] leaves for the session to do.
#[derive(Default)]
pub(super) struct FollowUp {
    /// The `subscribe` frame, which gets the result of the pop.
    pub(super) opening: Option<Echo>,
    /// The `unsubscribe` frame, which has now succeeded.
    pub(super) closing: Option<Echo>,
    /// The error has ended a subscription that the client still expects messages from.
    pub(super) has_ended: bool,
    /// [`Subscriptions::retry_delayed`] must be called after this many milliseconds.
    pub(super) retry_in_ms: Option<u64>,
}

/// The result of [`Subscriptions::remove`].
pub(super) enum Removal {
    Done,
    /// The running pop must be interrupted. Its [`FollowUp`] completes the removal.
    AfterPop,
    AlreadyRequested,
}

/// Estimates the memory of a subscription and its waiting pop, which has copies of the names.
pub(super) fn memory_bytes(pop: &Pop<'_>) -> usize {
    const FIXED_BYTES: usize = 1024;
    let partition_bytes = pop.partition.as_ref().map_or(0, |name| name.as_str().len());
    let name_bytes = pop.queue.as_str().len() + pop.group.as_str().len() + partition_bytes;
    // A forwarded registration keeps a copy of the label.
    let label_bytes = pop.member.as_ref().map_or(0, |member| member.label_bytes());
    FIXED_BYTES + 3 * name_bytes + 2 * label_bytes
}

impl Subscriptions {
    pub(super) fn len(&self) -> usize {
        self.by_id.len()
    }

    /// Returns the pop of a subscription that has not ended.
    pub(super) fn open_pop(&self, id: u64) -> Option<Rc<Pop<'static>>> {
        let subscription = self.by_id.get(&id)?;
        (!self.is_stopped).then(|| Rc::clone(&subscription.pop))
    }

    pub(super) fn pops(&self) -> Vec<Rc<Pop<'static>>> {
        self.by_id.values().map(|known| Rc::clone(&known.pop)).collect()
    }

    pub(super) fn has_due(&self) -> bool {
        !self.due.is_empty()
    }

    pub(super) fn contains(&self, id: u64) -> bool {
        self.by_id.contains_key(&id)
    }

    /// Adds a subscription, whose first pop the caller must start with [`Self::start_pop`].
    pub(super) fn insert(
        &mut self,
        id: u64,
        pop: Pop<'static>,
        credit: u32,
        echo: Option<u32>,
        charge: OverheadCharge,
    ) {
        let subscription = Subscription {
            pop: Rc::new(pop),
            credit,
            state: State::Due,
            opening: Some(echo),
            closing: None,
            _charge: charge,
        };
        self.by_id.insert(id, subscription);
    }

    pub(super) fn remove(&mut self, id: u64, echo: Option<u32>) -> Removal {
        let Some(subscription) = self.by_id.get_mut(&id) else {
            return Removal::Done;
        };
        if subscription.closing.is_some() {
            return Removal::AlreadyRequested;
        }
        if matches!(subscription.state, State::Running { .. }) || subscription.opening.is_some() {
            subscription.closing = Some(echo);
            return Removal::AfterPop;
        }
        match subscription.state {
            State::Due => self.due.retain(|other| *other != id),
            State::Delayed => self.delayed.retain(|other| *other != id),
            State::Idle | State::Running { .. } => {}
        }
        self.by_id.remove(&id);
        Removal::Done
    }

    pub(super) fn add_credit(&mut self, id: u64, credit: u32) {
        let Some(subscription) = self.by_id.get_mut(&id) else {
            return;
        };
        subscription.credit = limits::CREDIT_MAX.min(subscription.credit + credit);
        if subscription.state == State::Idle && subscription.credit > 0 {
            subscription.state = State::Due;
            self.due.push_back(id);
        }
    }

    /// Makes the subscribers without credit due. Their pops take no messages, but can return a gap.
    pub(super) fn look_for_gaps(&mut self) {
        for (&id, subscription) in &mut self.by_id {
            if subscription.state == State::Idle && subscription.pop.subscriber.is_some() {
                subscription.state = State::Due;
                self.due.push_back(id);
            }
        }
    }

    pub(super) fn next_due(&mut self) -> Option<u64> {
        self.due.pop_front()
    }

    /// Marks a due subscription as running. Returns its pop and the credit for it, which is 0 for the
    /// first one: that only creates the group.
    pub(super) fn start_pop(&mut self, id: u64, now: MonoTime) -> Option<(Rc<Pop<'static>>, u32)> {
        let subscription = self.by_id.get_mut(&id).filter(|known| known.state == State::Due)?;
        let is_opening = subscription.opening.is_some();
        if self.is_stopped && !is_opening {
            return None;
        }
        let credit = if is_opening { 0 } else { subscription.credit };
        subscription.state = State::Running { since: now, has_credit: credit > 0 };
        Some((Rc::clone(&subscription.pop), credit))
    }

    pub(super) fn finish_pop(&mut self, id: u64, outcome: PopOutcome, now: MonoTime) -> FollowUp {
        let mut follow_up = FollowUp::default();
        let Some(subscription) = self.by_id.get_mut(&id) else {
            return follow_up;
        };
        let is_opening = subscription.opening.is_some();
        let State::Running { since, has_credit } = subscription.state else {
            return follow_up;
        };
        let was_brief = now < since.after_ms(INTERRUPTED_MS);
        let is_closing = subscription.closing.is_some();
        let next = match outcome {
            PopOutcome::Delivered(Batch { count: 0, has_gap: false, .. })
                if was_brief && has_credit =>
            {
                Some(State::Delayed)
            }
            PopOutcome::Delivered(batch) => {
                subscription.advance(batch);
                Some(if subscription.credit > 0 { State::Due } else { State::Idle })
            }
            PopOutcome::Requeued => Some(State::Due),
            PopOutcome::Overloaded => Some(State::Delayed),
            PopOutcome::Unavailable if !is_opening => Some(State::Delayed),
            PopOutcome::Unavailable | PopOutcome::Failed => None,
        };
        if next != Some(State::Delayed) || is_closing {
            follow_up.opening = subscription.opening.take();
        }
        let Some(next) = next.filter(|_| !is_closing) else {
            follow_up.closing = subscription.closing.take();
            follow_up.has_ended = !is_opening && !is_closing;
            self.by_id.remove(&id);
            return follow_up;
        };
        subscription.state = next;
        match next {
            State::Due => self.due.push_back(id),
            State::Delayed => follow_up.retry_in_ms = self.delay(id, now),
            State::Idle | State::Running { .. } => {}
        }
        follow_up
    }

    pub(super) fn retry_delayed(&mut self) {
        self.is_retry_scheduled = false;
        for id in std::mem::take(&mut self.delayed) {
            if let Some(subscription) = self.by_id.get_mut(&id) {
                subscription.state = State::Due;
                self.due.push_back(id);
            }
        }
    }

    /// Keeps further pops from starting, and returns the subscriptions that have one running.
    pub(super) fn stop(&mut self) -> Vec<u64> {
        self.is_stopped = true;
        self.running().collect()
    }

    pub(super) fn running(&self) -> impl Iterator<Item = u64> {
        let all = self.by_id.iter();
        all.filter(|(_, known)| matches!(known.state, State::Running { .. })).map(|(id, _)| *id)
    }

    /// Returns the time until the retry, unless one is already scheduled. It doubles while retries
    /// keep failing.
    fn delay(&mut self, id: u64, now: MonoTime) -> Option<u64> {
        self.delayed.push(id);
        if std::mem::replace(&mut self.is_retry_scheduled, true) {
            return None;
        }
        let is_repeated = now < self.last_retry.after_ms(2 * RETRY_DELAY_MS_MAX);
        let doubled_ms = if is_repeated { 2 * self.retry_delay_ms } else { 0 };
        self.retry_delay_ms = doubled_ms.clamp(RETRY_DELAY_MS_MIN, RETRY_DELAY_MS_MAX);
        self.last_retry = now;
        Some(self.retry_delay_ms)
    }
}

//! The ack rules, as pure functions on a cursor (see `docs/reference/queues.md#acks-and-failures`).
//!
//! A cursor is a consumer group's position in a partition. Messages before it are *settled*: the
//! group does not receive them again. The position is a single offset, so acks are cumulative:
//! completing a message settles all earlier ones. A failure ends the lease, and delivery resumes
//! after the last message completed before it. Dead-lettering settles a message and also ends the
//! lease.

use std::collections::BTreeSet;

use uuid::Uuid;

use crate::storage::CursorState;
use crate::storage::lease_id::lease_scope;
use crate::types::{AckError, AckStatus, DeadLetterReason, QueueOptions};

/// A cursor stores this much of an error, which keeps its row small.
const ERROR_CHARS_MAX: usize = 400;

const BACKOFF_MS_MAX: u32 = 60_000;

/// A renewal writes every cursor of its lease, so one that gains less than this, and less than 1/64
/// of the lease, is left out.
const RENEWAL_US_MIN: i64 = 250_000;

/// An ack whose transaction id has been resolved to an offset.
#[derive(Clone, Debug)]
pub(crate) struct AckItem<'a> {
    /// `None` if no message has the ack's transaction id.
    pub(crate) offset: Option<i64>,
    /// The message has expired and has ended for this group, although the cursor may be before it.
    pub(crate) is_settled: bool,
    pub(crate) status: AckStatus,
    pub(crate) lease: LeaseCheck,
    /// The consumer's error message.
    pub(crate) error: Option<&'a str>,
    pub(crate) default_retry_limit: Option<u32>,
}

/// The lease check that an ack requests.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum LeaseCheck {
    /// No lease id was sent, so the lease is not checked.
    Unchecked,
    /// This lease must be current.
    Lease(Uuid),
    /// No lease can pass, as when the lease id is not a UUID.
    Invalid,
}

impl LeaseCheck {
    pub(crate) fn admits(self, cursor: &CursorState, now_us: i64) -> bool {
        match self {
            LeaseCheck::Unchecked => true,
            LeaseCheck::Lease(id) => cursor.lease_id == Some(id) && cursor.lease_until_us > now_us,
            LeaseCheck::Invalid => false,
        }
    }

    pub(crate) fn of(lease_id: Option<&str>) -> LeaseCheck {
        match lease_id.map(Uuid::try_parse) {
            None => LeaseCheck::Unchecked,
            Some(Ok(lease_id)) => LeaseCheck::Lease(lease_id),
            Some(Err(_)) => LeaseCheck::Invalid,
        }
    }

    /// The check for an ack that names no lease. If its transaction requires leases, the cursor's
    /// must be one of them.
    pub(crate) fn any_of(required: &BTreeSet<Uuid>, cursor: &CursorState) -> LeaseCheck {
        match cursor.lease_id {
            _ if required.is_empty() => LeaseCheck::Unchecked,
            Some(lease_id) if required.contains(&lease_id) => LeaseCheck::Lease(lease_id),
            _ => LeaseCheck::Invalid,
        }
    }
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct AckTime {
    /// See `Planner::sent_us`.
    pub(crate) sent_us: i64,
    pub(crate) now_us: i64,
}

/// The result of one ack.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct ItemResult {
    pub(crate) error: Option<AckError>,
    pub(crate) noop: bool,
    pub(crate) dead_lettered: bool,
    /// The ack completes or dead-letters its message, which nevertheless stays unsettled.
    pub(crate) is_redelivered: bool,
}

/// A message to copy to the dead-letter queue.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct FailedMessage {
    pub(crate) offset: i64,
    pub(crate) error: String,
    pub(crate) retries: i32,
    pub(crate) reason: DeadLetterReason,
}

/// The combined effect of a request's acks on one cursor.
#[derive(Clone, Debug, Default)]
pub(crate) struct Settled {
    pub(crate) state: CursorState,
    /// One per ack, in request order.
    pub(crate) outcomes: Vec<ItemResult>,
    /// In offset order.
    pub(crate) failed: Vec<FailedMessage>,
    /// Whether the lease ends.
    pub(crate) released: bool,
    /// Whether a message failed with no retries left.
    pub(crate) is_exhausted: bool,
    /// The start of the consumer's error for a failed message that will be delivered again.
    pub(crate) error: Option<Box<str>>,
}

/// Applies all of one request's acks for a cursor. The result does not depend on their order.
pub(crate) fn settle(
    before: &CursorState,
    options: &QueueOptions,
    is_conflated: bool,
    AckTime { sent_us, now_us }: AckTime,
    items: &[AckItem<'_>],
) -> Settled {
    let outcomes: Vec<ItemResult> =
        items.iter().map(|item| validate(before, sent_us, item)).collect();
    let mut settled = Settled { state: *before, outcomes, ..Settled::default() };
    let is_effective = |outcome: &ItemResult| outcome.error.is_none() && !outcome.noop;
    let effective: Vec<(i64, AckStatus)> = items
        .iter()
        .zip(&settled.outcomes)
        .filter(|(_, outcome)| is_effective(outcome))
        .map(|(item, _)| (item.offset.expect("valid acks have an offset"), item.status))
        .collect();
    let mut failed: BTreeSet<i64> = effective
        .iter()
        .filter(|(_, status)| *status == AckStatus::DeadLetter)
        .map(|&(offset, _)| offset)
        .collect();
    // The failure with the lowest offset takes effect. For the same message, `DeadLetter` overrides
    // `Failed`, which overrides `Retry`.
    let failures = effective.iter().copied().filter(|(offset, status)| {
        matches!(status, AckStatus::Failed | AckStatus::Retry) && !failed.contains(offset)
    });
    let failure = failures.min_by_key(|&(offset, status)| (offset, status == AckStatus::Retry));
    let failure_offset = failure.map_or(i64::MAX, |(offset, _)| offset);
    failed.retain(|offset| *offset < failure_offset);
    let completed = effective
        .iter()
        .filter(|(offset, status)| *status == AckStatus::Completed && *offset < failure_offset)
        .map(|(offset, _)| offset);
    let last_settled = completed.max().max(failed.last());
    let state = &mut settled.state;
    if let Some(last_settled) = last_settled {
        advance(state, last_settled + 1, now_us);
        if state.committed == state.batch_end {
            release(state);
        }
    }
    if !failed.is_empty() {
        release(&mut settled.state);
        if options.keeps_dead_letters() {
            let retries_of = |offset| if offset == before.committed { before.retries } else { 0 };
            dead_letter(&mut settled, &failed, retries_of, DeadLetterReason::Rejected, items);
        }
    }
    if let Some(failure) = failure {
        fail(&mut settled, failure, options, is_conflated, now_us, items);
        settled.error = error_of(items, failure_offset).filter(|_| !settled.is_exhausted);
    }
    for (item, outcome) in items.iter().zip(&mut settled.outcomes) {
        outcome.is_redelivered =
            matches!(item.status, AckStatus::Completed | AckStatus::DeadLetter)
                && item.offset >= Some(settled.state.committed);
    }
    settled.released = before.lease_id.is_some() && settled.state.lease_id.is_none();
    settled
}

fn error_of(items: &[AckItem<'_>], offset: i64) -> Option<Box<str>> {
    let error = items.iter().filter(|item| item.offset == Some(offset)).find_map(|item| item.error);
    Some(error?.chars().take(ERROR_CHARS_MAX).collect())
}

fn dead_letter(
    settled: &mut Settled,
    offsets: &BTreeSet<i64>,
    retries_of: impl Fn(i64) -> i32,
    reason: DeadLetterReason,
    items: &[AckItem<'_>],
) {
    // A dead letter stores its own error, or else the first in the request.
    let errors = items.iter().filter_map(|item| Some((item.offset, item.error?)));
    let fallback = errors.clone().next().map_or("Retries exhausted", |(_, error)| error);
    let errors: hashbrown::HashMap<_, _> = errors.rev().collect();
    settled.failed.extend(offsets.iter().map(|&offset| FailedMessage {
        offset,
        error: errors.get(&Some(offset)).copied().unwrap_or(fallback).to_owned(),
        retries: retries_of(offset),
        reason,
    }));
    for (item, outcome) in items.iter().zip(&mut settled.outcomes) {
        let is_listed = item.offset.is_some_and(|offset| offsets.contains(&offset));
        outcome.dead_lettered |= is_listed && outcome.error.is_none();
    }
}

/// Ends the lease. `Failed` also charges a retry, or dead-letters the message if it has no retry or
/// no delivery left.
fn fail(
    settled: &mut Settled,
    (offset, status): (i64, AckStatus),
    options: &QueueOptions,
    is_conflated: bool,
    now_us: i64,
    items: &[AckItem<'_>],
) {
    let state = &mut settled.state;
    release(state);
    if status == AckStatus::Retry {
        return;
    }
    let mut own_items = items.iter().filter(|item| item.offset == Some(offset));
    let limit = options.retry_limit_or(own_items.find_map(|item| item.default_retry_limit));
    let is_last = is_last_delivery(state, offset, options, is_conflated, items);
    if i64::from(state.retries) < i64::from(limit) && !is_last {
        let delay_ms = options.retry_delay_ms.unwrap_or(backoff_ms(state.retries));
        state.retries += 1;
        if delay_ms > 0 {
            state.held_until_us = now_us + i64::from(delay_ms) * 1_000;
        }
        return;
    }
    let retries = state.retries;
    advance(state, offset + 1, now_us);
    settled.is_exhausted = true;
    // `maxDeliveries` always leaves a dead letter, as it does after an expired lease.
    if is_last || options.keeps_dead_letters() {
        let offsets = BTreeSet::from([offset]);
        dead_letter(settled, &offsets, |_| retries, DeadLetterReason::DeliveryLimit, items);
    }
}

/// Whether a failed message has reached `maxDeliveries`. It must be the only one that failed, and
/// no delivered message may precede it, because that one would be settled too. A conflating group
/// was not given the messages before it.
fn is_last_delivery(
    state: &CursorState,
    offset: i64,
    options: &QueueOptions,
    is_conflated: bool,
    items: &[AckItem<'_>],
) -> bool {
    let mut failures = items.iter().filter(|item| item.status == AckStatus::Failed);
    // `attempts` is 0 for a message that follows completed ones in its batch.
    (1..=state.attempts.max(1).unsigned_abs()).contains(&options.max_deliveries)
        && (offset == state.committed || (is_conflated && offset < state.isolated_end))
        && failures.all(|item| item.offset == Some(offset))
}

/// The pause before a retry that follows `retries` others: none, then 1 s, and then 1.4 times the last.
/// The Rust SDK's tests expect the first retry at once, and the third within 1.45 s.
fn backoff_ms(retries: i32) -> u32 {
    match retries {
        ..=0 => 0,
        _ => ((1_000.0 * 1.4_f64.powi(retries - 1)).round() as u32).min(BACKOFF_MS_MAX),
    }
}

/// The sum of the pauses between the first failure of a message and its last retry.
pub(crate) fn retry_window_ms(options: &QueueOptions, default_retry_limit: u32) -> u64 {
    let redeliveries_max = options.max_deliveries.checked_sub(1).unwrap_or(u32::MAX);
    let retries = options.retry_limit_or(Some(default_retry_limit)).min(redeliveries_max);
    if let Some(delay_ms) = options.retry_delay_ms {
        return u64::from(retries) * u64::from(delay_ms);
    }
    // The limit can be a million, and only the first few pauses are shorter than the maximum.
    let shortfalls = (0..retries.cast_signed()).map(|index| BACKOFF_MS_MAX - backoff_ms(index));
    let shortfall_ms: u32 = shortfalls.take_while(|&ms| ms > 0).sum();
    u64::from(retries) * u64::from(BACKOFF_MS_MAX) - u64::from(shortfall_ms)
}

fn validate(before: &CursorState, sent_us: i64, item: &AckItem<'_>) -> ItemResult {
    let rejected = |reason| ItemResult { error: Some(reason), ..ItemResult::default() };
    if !item.lease.admits(before, sent_us) {
        return rejected(AckError::Lease);
    }
    let Some(offset) = item.offset else {
        return rejected(AckError::Unresolved);
    };
    if offset < before.committed || (item.is_settled && offset < before.batch_end) {
        return match item.status {
            AckStatus::Completed => ItemResult { noop: true, ..ItemResult::default() },
            _ => rejected(AckError::Committed),
        };
    }
    if offset >= before.batch_end {
        // Settling an undelivered message would skip messages that the group has not seen.
        return rejected(AckError::NotDelivered);
    }
    ItemResult::default()
}

/// The offset from which a consumer that ends its lease has not processed the messages, if its acks
/// show that. It returns the first of them twice, or it is a worker of the libraries, which stops at
/// a failure and sends its own retry limit with it.
pub(crate) fn unprocessed_from(items: &[AckItem<'_>], outcomes: &[ItemResult]) -> Option<i64> {
    let accepted = items.iter().zip(outcomes).filter(|(_, outcome)| outcome.error.is_none());
    let accepted = accepted.map(|(item, _)| item);
    let last = accepted.clone().filter_map(|item| item.offset).max()?;
    let mut own = accepted.filter(|item| item.offset == Some(last));
    if own.clone().filter(|item| item.status == AckStatus::Retry).count() > 1 {
        return Some(last);
    }
    own.any(|item| item.default_retry_limit.is_some()).then_some(last + 1)
}

/// Settles everything before `committed`. The next message starts with no failures of its own.
fn advance(state: &mut CursorState, committed: i64, now_us: i64) {
    state.settled_count += committed - state.committed;
    state.settled_us = now_us;
    state.acked_us = now_us;
    state.committed = committed;
    state.attempts = 0;
    state.retries = 0;
}

/// The lease that these acks renew, if the broker has chosen its size and duration. The worker then
/// has the whole duration for each message, however many it was given.
pub(crate) fn renewal(before: &CursorState, settled: &Settled, time: AckTime) -> Option<Uuid> {
    let lease_id = before.lease_id.filter(|&id| lease_scope(id).is_some_and(|it| it.is_renewable));
    let gain_us = renew(before, time.now_us).lease_until_us - before.lease_until_us;
    let gain_us_min = RENEWAL_US_MIN.min(i64::from(before.lease_s) * 1_000_000 / 64);
    let is_live = before.is_leased(time.sent_us);
    lease_id.filter(|_| is_live && settled.state != *before && gain_us >= gain_us_min)
}

/// Restarts the duration of the lease, if there is one. A lease is never shortened.
pub(crate) fn renew(before: &CursorState, now_us: i64) -> CursorState {
    let until_us = before.lease_id.map_or(0, |_| now_us + i64::from(before.lease_s) * 1_000_000);
    CursorState { lease_until_us: before.lease_until_us.max(until_us), ..*before }
}

/// Ends the lease. Its messages can still be acked without a lease id.
pub(crate) fn release(state: &mut CursorState) {
    state.lease_id = None;
    state.lease_until_us = 0;
}

/// Skips the expired messages before `offset`, ending any lease or retry delay.
pub(crate) fn expire(before: &CursorState, offset: i64, now_us: i64) -> CursorState {
    let mut state = *before;
    advance(&mut state, offset, now_us);
    state.acked_us = before.acked_us;
    release(&mut state);
    state.batch_end = state.batch_end.max(offset);
    state.held_until_us = 0;
    state
}

/// Like [`expire`], for messages of other groups, which do not count as settled.
pub(crate) fn pass_over(before: &CursorState, offset: i64) -> CursorState {
    CursorState { settled_count: before.settled_count, ..expire(before, offset, before.settled_us) }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LEASE: Uuid = Uuid::from_u128(7);
    const NOW: i64 = 1_000_000;
    const TIME: AckTime = AckTime { sent_us: NOW, now_us: NOW };

    /// Offsets 10 to 14 are leased.
    fn leased() -> CursorState {
        CursorState {
            committed: 10,
            batch_end: 15,
            lease_id: Some(LEASE),
            lease_until_us: NOW + 1,
            attempts: 1,
            ..CursorState::default()
        }
    }

    fn item(offset: i64, status: AckStatus) -> AckItem<'static> {
        AckItem {
            offset: Some(offset),
            is_settled: false,
            status,
            lease: LeaseCheck::Lease(LEASE),
            error: None,
            default_retry_limit: None,
        }
    }

    fn options(retry_limit: u32) -> QueueOptions {
        QueueOptions { retry_limit, ..QueueOptions::default() }
    }

    fn apply(state: &CursorState, items: &[AckItem<'_>]) -> Settled {
        settle(state, &options(1), false, TIME, items)
    }

    #[test]
    fn acks_are_cumulative() {
        let settled = apply(&leased(), &[item(12, AckStatus::Completed)]);
        assert_eq!(settled.state.committed, 13);
        assert_eq!(settled.state.lease_id, Some(LEASE));
        assert!(!settled.released);
        assert_eq!(settled.state.settled_count, 3);
    }

    #[test]
    fn last_ack_releases_lease_and_resets_retries() {
        let before = CursorState { retries: 1, ..leased() };
        let settled = apply(&before, &[item(14, AckStatus::Completed)]);
        assert!(settled.released);
        assert_eq!((settled.state.lease_id, settled.state.retries), (None, 0));
    }

    #[test]
    fn failure_releases_lease_and_overrides_later_acks() {
        let items = [
            item(10, AckStatus::Completed),
            item(11, AckStatus::Failed),
            item(14, AckStatus::Completed),
        ];
        let settled = apply(&leased(), &items);
        assert_eq!((settled.state.committed, settled.state.retries), (11, 1));
        assert!(settled.released && settled.outcomes.iter().all(|one| one.error.is_none()));
    }

    #[test]
    fn message_does_not_inherit_the_failures_of_an_earlier_one() {
        let before = CursorState { retries: 1, ..leased() };
        let items = [item(10, AckStatus::Completed), item(11, AckStatus::Failed)];
        let together = apply(&before, &items);
        let in_turn = apply(&apply(&before, &items[..1]).state, &items[1..]);
        for settled in [together, in_turn] {
            assert_eq!((settled.state.retries, settled.failed), (1, vec![]));
        }
        let rejected = apply(&before, &[10, 11].map(|offset| item(offset, AckStatus::DeadLetter)));
        assert_eq!(Vec::from_iter(rejected.failed.iter().map(|it| it.retries)), [1, 0]);
    }

    #[test]
    fn retry_status_is_not_charged() {
        let mut state = leased();
        for _ in 0..6 {
            state = apply(&state, &[item(10, AckStatus::Retry)]).state;
            assert_eq!((state.committed, state.retries, state.lease_id), (10, 0, None));
            state = CursorState { lease_id: Some(LEASE), lease_until_us: NOW + 1, ..state };
        }
    }

    #[test]
    fn exhausted_retries_dead_letter() {
        let first = apply(&leased(), &[item(10, AckStatus::Failed)]);
        assert_eq!((first.state.retries, first.failed), (1, vec![]));
        let before = CursorState { retries: 1, ..leased() };
        let error = Some("broken");
        let failed = AckItem { error, ..item(10, AckStatus::Failed) };
        let second = apply(&before, &[failed]);
        let failed = &second.failed[0];
        assert_eq!((failed.offset, &*failed.error, failed.retries), (10, "broken", 1));
        assert_eq!((second.state.committed, second.state.retries), (11, 0));
        assert!(second.outcomes[0].dead_lettered);
        let no_retries =
            settle(&leased(), &options(0), false, TIME, &[item(10, AckStatus::Failed)]);
        assert_eq!(no_retries.failed.len(), 1);
    }

    #[test]
    fn failed_message_is_dropped_without_dlq() {
        let options = QueueOptions {
            dead_letter_queue: false,
            dead_letter_after_retries: false,
            ..options(0)
        };
        let settled = settle(&leased(), &options, false, TIME, &[item(10, AckStatus::Failed)]);
        assert_eq!((settled.failed, settled.state.committed), (vec![], 11));
        assert!(!settled.outcomes[0].dead_lettered);
    }

    #[test]
    fn lowest_and_most_severe_failure_wins() {
        let items = [item(12, AckStatus::DeadLetter), item(11, AckStatus::Retry)];
        assert_eq!(apply(&leased(), &items).state.committed, 10);
        let items = [item(10, AckStatus::Retry), item(10, AckStatus::DeadLetter)];
        let settled = apply(&leased(), &items);
        assert_eq!((settled.state.committed, settled.failed.len()), (11, 1));
        for items in [
            [item(10, AckStatus::Retry), item(10, AckStatus::Failed)],
            [item(10, AckStatus::Failed), item(10, AckStatus::Retry)],
        ] {
            assert_eq!(apply(&leased(), &items).state.retries, 1);
        }
    }

    #[test]
    fn dead_letters_several_messages() {
        let items = [
            item(13, AckStatus::DeadLetter),
            item(10, AckStatus::DeadLetter),
            item(12, AckStatus::Completed),
        ];
        let settled = apply(&leased(), &items);
        let offsets: Vec<i64> = settled.failed.iter().map(|one| one.offset).collect();
        assert_eq!(offsets, [10, 13]);
        assert_eq!((settled.state.committed, settled.state.lease_id), (14, None));
        let dead = settled.outcomes.iter().map(|one| one.dead_lettered);
        assert_eq!(dead.collect::<Vec<_>>(), [true, true, false]);
    }

    #[test]
    fn dead_letter_after_failure_is_redelivered() {
        let items = [
            item(10, AckStatus::DeadLetter),
            item(12, AckStatus::Failed),
            item(13, AckStatus::DeadLetter),
        ];
        let settled = apply(&leased(), &items);
        assert_eq!(settled.failed.len(), 1);
        assert_eq!((settled.state.committed, settled.state.retries), (11, 1));
        let dead = settled.outcomes.iter().map(|one| one.dead_lettered);
        assert_eq!(dead.collect::<Vec<_>>(), [true, false, false]);
        // With no retries left, the failed message is dead-lettered too.
        let settled = settle(&leased(), &options(0), false, TIME, &items);
        let offsets: Vec<i64> = settled.failed.iter().map(|one| one.offset).collect();
        assert_eq!((offsets, settled.state.committed), (vec![10, 12], 13));
    }

    #[test]
    fn settled_message_accepts_only_completed() {
        let settled =
            apply(&leased(), &[item(9, AckStatus::Completed), item(9, AckStatus::Failed)]);
        assert!(settled.outcomes[0].noop);
        assert_eq!(settled.outcomes[1].error, Some(AckError::Committed));
        assert_eq!(settled.state, leased());
    }

    #[test]
    fn lease_is_checked_only_if_sent() {
        let expired = CursorState { lease_until_us: NOW, ..leased() };
        for (state, lease) in [
            (&expired, LeaseCheck::Lease(LEASE)),
            (&leased(), LeaseCheck::Lease(Uuid::from_u128(8))),
            (&leased(), LeaseCheck::Invalid),
        ] {
            let item = AckItem { lease, ..item(9, AckStatus::Completed) };
            let settled = apply(state, &[item]);
            assert_eq!(settled.outcomes[0].error, Some(AckError::Lease));
        }
        let unchecked = AckItem { lease: LeaseCheck::Unchecked, ..item(11, AckStatus::Completed) };
        assert_eq!(apply(&expired, &[unchecked]).state.committed, 12);
    }

    #[test]
    fn rejects_unknown_and_undelivered_messages() {
        let unknown = AckItem { offset: None, ..item(0, AckStatus::Completed) };
        let settled = apply(&leased(), &[unknown, item(15, AckStatus::Completed)]);
        assert_eq!(settled.outcomes[0].error, Some(AckError::Unresolved));
        assert_eq!(settled.outcomes[1].error, Some(AckError::NotDelivered));
        assert_eq!(settled.state, leased());
    }

    #[test]
    fn retries_back_off_unless_the_delay_is_set() {
        let delays_ms = |retry_delay_ms| {
            [0, 1, 2, 3, 13, 14, 999].map(|retries| {
                let options = QueueOptions { retry_delay_ms, ..options(1_000) };
                let before = CursorState { retries, ..leased() };
                let settled =
                    settle(&before, &options, false, TIME, &[item(10, AckStatus::Failed)]);
                (settled.state.held_until_us - NOW).max(0) / 1_000
            })
        };
        assert_eq!(delays_ms(None), [0, 1_000, 1_400, 1_960, 56_694, 60_000, 60_000]);
        assert_eq!([delays_ms(Some(0)), delays_ms(Some(5_000))], [[0; 7], [5_000; 7]]);
    }

    #[test]
    fn retry_window_is_the_time_until_the_last_retry() {
        let failed = [AckItem { default_retry_limit: Some(20), ..item(10, AckStatus::Failed) }];
        let fixed = QueueOptions { retry_delay_ms: Some(500), ..QueueOptions::default() };
        for (options, expected_s) in
            [(QueueOptions::default(), 555), (fixed, 10), (options(10), 49), (options(0), 0)]
        {
            let pauses_ms = (0..)
                .map(|retries| {
                    settle(&CursorState { retries, ..leased() }, &options, false, TIME, &failed)
                })
                .take_while(|settled| !settled.is_exhausted)
                .map(|settled| (settled.state.held_until_us - NOW).max(0) as u64 / 1_000);
            let window_ms = retry_window_ms(&options, 20);
            assert_eq!((window_ms, window_ms / 1_000), (pauses_ms.sum(), expected_s));
        }
        let few_deliveries = QueueOptions { max_deliveries: 4, ..QueueOptions::default() };
        assert_eq!(retry_window_ms(&few_deliveries, 20), 2_400);
    }

    #[test]
    fn retry_delay_applies_only_to_failed() {
        let options = QueueOptions { retry_delay_ms: Some(5), ..options(3) };
        let held = |status| {
            let settled = settle(&leased(), &options, false, TIME, &[item(10, status)]);
            settled.state.held_until_us
        };
        assert_eq!((held(AckStatus::Failed), held(AckStatus::Retry)), (NOW + 5_000, 0));
    }
}

//! Counts what each end user holds on this broker, across its sessions on all cores.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};

use hashbrown::HashMap;

use queen_metrics::lock;
use queen_types::{Bucket, MonoTime, RequestError, TenantId, UserLimit, UserLimits};

/// A message counts towards the rate once, and once more for each multiple of this size.
const OPERATION_BYTES: u64 = 4 * 1024;

/// Each multiple of this size in a reply counts towards the rate too.
const REPLY_OPERATION_BYTES: usize = 64 * 1024;

/// The limits before [`UserLimit::MessageBytes`] have a counter.
const COUNTERS: usize = UserLimit::MessageBytes as usize;

/// The accounts of all end users. Only `connect` takes the lock.
#[derive(Debug)]
pub struct EndUsers {
    limits: UserLimits,
    accounts: Mutex<Accounts>,
}

#[derive(Debug, Default)]
struct Accounts {
    by_subject: HashMap<(TenantId, Arc<str>), Arc<Account>>,
    /// The number of accounts at which the unused ones are next removed.
    prune_at: usize,
}

/// It outlives the user's sessions until its bucket is full, so reconnecting gains nothing.
#[derive(Debug, Default)]
struct Account {
    /// By [`UserLimit`].
    used: [AtomicU64; COUNTERS],
    rate: Bucket,
}

/// One session's part of its user's account, which is returned when this is dropped.
#[derive(Debug)]
pub(super) struct UserQuota {
    limits: UserLimits,
    account: Arc<Account>,
    held: [u64; COUNTERS],
}

impl EndUsers {
    pub fn new(limits: UserLimits) -> EndUsers {
        EndUsers { limits, accounts: Mutex::default() }
    }

    /// Adds a session to the account of a user.
    pub(super) fn connect(
        &self,
        now: MonoTime,
        tenant: TenantId,
        subject: &Arc<str>,
    ) -> Result<UserQuota, RequestError> {
        let Accounts { by_subject, prune_at } = &mut *lock(&self.accounts);
        if by_subject.len() >= *prune_at {
            by_subject.retain(|_, it| Arc::strong_count(it) > 1 || !it.rate.is_full(now));
            *prune_at = 2 * by_subject.len();
        }
        let account = Arc::clone(by_subject.entry((tenant, Arc::clone(subject))).or_default());
        let mut quota = UserQuota { limits: self.limits, account, held: Default::default() };
        quota.grow(UserLimit::Sessions, 1)?;
        Ok(quota)
    }
}

impl UserQuota {
    /// The limit on a WebSocket message. It has room for a batch of frames, and for a frame that is
    /// somewhat too large, which then gets an error instead of ending the session.
    pub(super) fn batch_bytes_max(&self) -> u64 {
        4 * self.limits.message_bytes
    }

    /// Records how much this session holds, and returns the user's total.
    pub(super) fn set(&mut self, limit: UserLimit, count: usize) -> u64 {
        let held = std::mem::replace(&mut self.held[limit as usize], count as u64);
        let change = (count as u64).wrapping_sub(held);
        self.account.used[limit as usize].fetch_add(change, Ordering::Relaxed).wrapping_add(change)
    }

    /// Like [`Self::set`], for a `count` that includes one more than the session has.
    fn grow(&mut self, limit: UserLimit, count: usize) -> Result<(), RequestError> {
        if self.set(limit, count) <= self.limits.get(limit) {
            return Ok(());
        }
        self.set(limit, count - 1);
        Err(self.limits.exceeded(limit))
    }

    /// Checks that the user's sessions may be given more output, if this one has `unsent_bytes`.
    pub(super) fn check_output(&mut self, unsent_bytes: usize) -> Result<(), RequestError> {
        let limit = UserLimit::UnsentBytes;
        let has_room = self.set(limit, unsent_bytes) <= self.limits.get(limit);
        if has_room { Ok(()) } else { Err(self.limits.exceeded(limit)) }
    }

    /// Admits one more subscription to a session that has `subscriptions`.
    pub(super) fn admit_subscription(
        &mut self,
        now: MonoTime,
        subscriptions: usize,
    ) -> Result<(), RequestError> {
        self.charge(now, 1)?;
        self.grow(UserLimit::Subscriptions, subscriptions + 1)
    }

    /// Admits one more call, with a body of `bytes`, to a session that has `calls`.
    pub(super) fn admit_call(
        &mut self,
        now: MonoTime,
        calls: usize,
        bytes: usize,
    ) -> Result<(), RequestError> {
        if bytes as u64 > self.limits.message_bytes {
            return Err(self.limits.exceeded(UserLimit::MessageBytes));
        }
        self.check_output(self.held[UserLimit::UnsentBytes as usize] as usize)?;
        self.grow(UserLimit::Calls, calls + 1)?;
        self.charge(now, 1 + bytes as u64 / OPERATION_BYTES)
    }

    /// Counts a reply, even one that is dropped. Large ones delay the other replies of their worker.
    pub(super) fn charge_reply(&self, now: MonoTime, bytes: usize) {
        self.account.rate.overdraw(self.limits.rate(), (bytes / REPLY_OPERATION_BYTES) as u64, now);
    }

    fn charge(&self, now: MonoTime, operations: u64) -> Result<(), RequestError> {
        let charged = self.account.rate.charge(self.limits.rate(), operations, now);
        charged.map_err(|_| self.limits.exceeded(UserLimit::Rate))
    }
}

impl Drop for UserQuota {
    fn drop(&mut self) {
        for (used, held) in self.account.used.iter().zip(&self.held) {
            used.fetch_sub(*held, Ordering::Relaxed);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LIMITS: UserLimits =
        UserLimits { sessions: 2, message_bytes: 1 << 20, operations_per_s: 10 };

    fn connect(users: &EndUsers, at_ms: u64, subject: &str) -> Result<UserQuota, RequestError> {
        users.connect(MonoTime::ZERO.after_ms(at_ms), TenantId::DEFAULT, &subject.into())
    }

    #[test]
    fn sessions_of_one_user_share_its_limits() {
        let users = EndUsers::new(LIMITS);
        let [mut first, mut second, mut other] =
            ["a", "a", "b"].map(|it| connect(&users, 0, it).unwrap());
        assert_eq!(connect(&users, 0, "a").unwrap_err(), LIMITS.exceeded(UserLimit::Sessions));
        assert!(users.connect(MonoTime::ZERO, TenantId::from_u128(7), &"a".into()).is_ok());

        assert_eq!(first.admit_call(MonoTime::ZERO, 7, 0), Ok(()));
        assert_eq!(second.admit_call(MonoTime::ZERO, 0, 0), Err(LIMITS.exceeded(UserLimit::Calls)));
        assert!(first.check_output(128 << 20).is_ok() && second.check_output(1).is_err());
        assert_eq!(other.admit_call(MonoTime::ZERO, 0, 0), Ok(()));
        drop(first);
        assert_eq!(second.admit_call(MonoTime::ZERO, 7, 0), Ok(()));
        assert!(connect(&users, 0, "a").is_ok());
    }

    #[test]
    fn large_reply_delays_further_calls() {
        let mut quota = connect(&EndUsers::new(LIMITS), 0, "a").unwrap();
        quota.charge_reply(MonoTime::ZERO, 100 * REPLY_OPERATION_BYTES);
        let is_admitted = |at_ms| quota.admit_call(MonoTime::ZERO.after_ms(at_ms), 0, 0).is_ok();
        assert_eq!([6_000, 6_100].map(is_admitted), [false, true]);
    }

    #[test]
    fn account_is_kept_until_its_rate_has_recovered() {
        let users = EndUsers::new(LIMITS);
        let publish = |at_ms, bytes| {
            connect(&users, at_ms, "a")?.admit_call(MonoTime::ZERO.after_ms(at_ms), 0, bytes)
        };
        assert_eq!(publish(0, 39 * 4096), Ok(()));
        (0..9).for_each(|number| drop(connect(&users, 0, &number.to_string())));
        assert_eq!(publish(0, 0), Err(LIMITS.exceeded(UserLimit::Rate)));
        assert_eq!(publish(100, 0), Ok(()));
        (0..9).for_each(|number| drop(connect(&users, 5_000, &number.to_string())));
        assert!(lock(&users.accounts).by_subject.len() <= 2);
    }

    #[test]
    fn rejected_subscription_takes_no_place() {
        let users = EndUsers::new(LIMITS);
        let [mut first, mut second] = ["a", "a"].map(|it| connect(&users, 0, it).unwrap());
        assert_eq!(first.admit_subscription(MonoTime::ZERO, 15), Ok(()));
        let denial = second.admit_subscription(MonoTime::ZERO, 0).unwrap_err();
        assert!(denial.to_string().contains("limit of 16 subscriptions"), "{denial}");
        first.set(UserLimit::Subscriptions, 0);
        assert_eq!(first.admit_subscription(MonoTime::ZERO, 15), Ok(()));
    }

    #[test]
    fn message_size_is_limited_and_counts_towards_the_rate() {
        let limits = UserLimits { message_bytes: 3 * 4096, ..LIMITS };
        let mut quota = connect(&EndUsers::new(limits), 0, "a").unwrap();
        let mut publish = |bytes| quota.admit_call(MonoTime::ZERO, 0, bytes);
        assert_eq!(publish(3 * 4096 + 1), Err(limits.exceeded(UserLimit::MessageBytes)));
        // The burst is 40 operations, and each of these counts as four.
        assert_eq!((0..40).take_while(|_| publish(3 * 4096).is_ok()).count(), 10);
    }
}

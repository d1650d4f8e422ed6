//! Counts what each end user holds on this broker, across its sessions on all cores.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};

use hashbrown::HashMap;

use queen_metrics::lock;
use queen_types::{
    Bucket, MonoTime, RequestError, TenantId, UserAccount, UserCharge, UserLimit, UserLimits,
    UserResource, UserTotals, UserUsage,
};

/// A message counts towards the rate once, and once more for each multiple of this size.
const OPERATION_BYTES: u64 = 4 * 1024;

/// Each multiple of this size in a reply counts towards the rate too.
const REPLY_OPERATION_BYTES: usize = 64 * 1024;

/// Likewise for a page of members, which the broker has to encode.
const PAGE_OPERATION_BYTES: usize = 16 * 1024;

/// A new session counts as this many frames.
const CONNECT_FRAMES: u64 = 8;

/// The free credit frames that a session can save up.
const FREE_CREDITS_MAX: u32 = 16_384;

/// The estimated memory of a call apart from its body, including a queue that it may create.
const CALL_BYTES: usize = 2 * 1024;

/// The limits before [`UserLimit::MessageBytes`] have a counter.
const COUNTERS: usize = UserLimit::MessageBytes as usize;

/// The accounts of all end users. Only `connect` takes the lock.
#[derive(Debug)]
pub struct EndUsers {
    limits: UserLimits,
    totals: UserTotals,
    usage: Arc<UserUsage>,
    accounts: Mutex<Accounts>,
}

#[derive(Debug, Default)]
struct Accounts {
    by_subject: HashMap<(TenantId, Arc<str>), Arc<Account>>,
    by_tenant: HashMap<TenantId, Arc<UserUsage>>,
    /// The number of accounts at which the unused ones are next removed.
    prune_at: usize,
}

/// It outlives the user's sessions until its buckets are full, so reconnecting gains nothing.
#[derive(Debug)]
struct Account {
    /// By [`UserLimit`].
    used: [AtomicU64; COUNTERS],
    rate: Bucket,
    resources: Arc<UserAccount>,
}

/// The memory of a session's calls or subscriptions, by their ids.
#[derive(Debug)]
struct Holdings {
    bytes: HashMap<u32, u64>,
    charge: UserCharge,
}

impl Holdings {
    fn new(resources: &Arc<UserAccount>, resource: UserResource) -> Holdings {
        Holdings { bytes: HashMap::new(), charge: UserCharge::new(resources, resource) }
    }

    fn add(&mut self, id: u32, bytes: usize) -> Result<(), RequestError> {
        self.charge.try_add(bytes as u64)?;
        *self.bytes.entry(id).or_default() += bytes as u64;
        Ok(())
    }

    fn remove(&mut self, id: u32) {
        self.charge.set(self.charge.amount() - self.bytes.remove(&id).unwrap_or(0));
    }
}

/// One session's part of its user's account, which is returned when this is dropped.
#[derive(Debug)]
pub struct UserQuota {
    limits: UserLimits,
    account: Arc<Account>,
    held: [u64; COUNTERS],
    session: UserCharge,
    calls: Holdings,
    subscriptions: Holdings,
    /// The deliveries that no credit frame has followed yet.
    free_credits: u32,
}

impl EndUsers {
    pub fn new(limits: UserLimits, totals: UserTotals) -> EndUsers {
        EndUsers { limits, totals, usage: Arc::default(), accounts: Mutex::default() }
    }

    /// Adds a session to the account of a user.
    pub(super) fn connect(
        &self,
        now: MonoTime,
        tenant: TenantId,
        subject: &Arc<str>,
    ) -> Result<UserQuota, RequestError> {
        let Accounts { by_subject, by_tenant, prune_at } = &mut *lock(&self.accounts);
        if by_subject.len() >= *prune_at {
            by_subject.retain(|_, it| {
                Arc::strong_count(it) > 1
                    || !it.rate.is_full(now)
                    || !it.resources.has_recovered(now)
            });
            by_tenant.retain(|_, usage| Arc::strong_count(usage) > 1);
            *prune_at = 2 * by_subject.len();
        }
        let account = by_subject.entry((tenant, Arc::clone(subject))).or_insert_with(|| {
            let (tenant, all) = (by_tenant.entry(tenant).or_default().clone(), self.usage.clone());
            let resources =
                UserAccount::new(self.totals, self.limits.frame_rate(), tenant, all).into();
            Arc::new(Account { used: Default::default(), rate: Bucket::default(), resources })
        });
        let resources = &account.resources;
        if resources.is_over_rate(now) {
            return Err(exceeded(&self.limits, UserLimit::Rate));
        }
        resources.charge_frames(now, CONNECT_FRAMES);
        let mut quota = UserQuota {
            limits: self.limits,
            account: Arc::clone(account),
            held: Default::default(),
            session: UserCharge::new(resources, UserResource::Sessions),
            calls: Holdings::new(resources, UserResource::Calls),
            subscriptions: Holdings::new(resources, UserResource::Subscriptions),
            free_credits: 0,
        };
        quota.grow(UserLimit::Sessions, 1)?;
        quota.session.try_add(1)?;
        Ok(quota)
    }
}

impl UserQuota {
    pub fn resources(&self) -> &Arc<UserAccount> {
        &self.account.resources
    }

    pub(super) fn batch_bytes_max(&self) -> u64 {
        self.limits.batch_bytes()
    }

    pub(super) fn hold_call(&mut self, id: u32, body_bytes: usize) -> Result<(), RequestError> {
        self.calls.add(id, CALL_BYTES + body_bytes)
    }

    pub(super) fn release_call(&mut self, id: u32) {
        self.calls.remove(id);
    }

    pub(super) fn hold_subscription(&mut self, id: u32, bytes: usize) -> Result<(), RequestError> {
        self.subscriptions.add(id, bytes)
    }

    pub(super) fn release_subscription(&mut self, id: u32) {
        self.subscriptions.remove(id);
    }

    /// Counts messages for subscribers and parts of streams. Each makes one credit frame free.
    pub(super) fn count_deliveries(&mut self, count: u32) {
        self.free_credits = FREE_CREDITS_MAX.min(self.free_credits + count);
    }

    /// Counts data frames that have been read, of which `credits` are credit frames.
    pub(super) fn charge_frames(&mut self, now: MonoTime, frames: u32, credits: u32) {
        let free = credits.min(self.free_credits);
        self.free_credits -= free;
        self.resources().charge_frames(now, (frames - free).into());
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
        Err(exceeded(&self.limits, limit))
    }

    /// Checks that the user's sessions may be given more output, if this one has `unsent_bytes`.
    pub(super) fn check_output(&mut self, unsent_bytes: usize) -> Result<(), RequestError> {
        let limit = UserLimit::UnsentBytes;
        let has_room = self.set(limit, unsent_bytes) <= self.limits.get(limit);
        if has_room { Ok(()) } else { Err(exceeded(&self.limits, limit)) }
    }

    /// Whether the user's sessions have less than half of their limit of calls in progress.
    pub(super) fn has_spare_calls(&self) -> bool {
        let calls = self.account.used[UserLimit::Calls as usize].load(Ordering::Relaxed);
        calls < self.limits.get(UserLimit::Calls) / 2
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
            return Err(exceeded(&self.limits, UserLimit::MessageBytes));
        }
        self.check_output(self.held[UserLimit::UnsentBytes as usize] as usize)?;
        self.grow(UserLimit::Calls, calls + 1)?;
        self.charge(now, 1 + bytes as u64 / OPERATION_BYTES)
    }

    /// Counts a reply, even one that is dropped. Large ones delay the other replies of their worker.
    pub(super) fn charge_reply(&self, now: MonoTime, bytes: usize) {
        self.account.rate.overdraw(self.limits.rate(), (bytes / REPLY_OPERATION_BYTES) as u64, now);
    }

    pub(super) fn charge_page(&self, now: MonoTime, bytes: usize) {
        self.account.rate.overdraw(self.limits.rate(), (bytes / PAGE_OPERATION_BYTES) as u64, now);
    }

    fn charge(&self, now: MonoTime, operations: u64) -> Result<(), RequestError> {
        let charged = self.account.rate.charge(self.limits.rate(), operations, now);
        charged.map_err(|_| exceeded(&self.limits, UserLimit::Rate))
    }
}

impl Drop for UserQuota {
    fn drop(&mut self) {
        for (used, held) in self.account.used.iter().zip(&self.held) {
            used.fetch_sub(*held, Ordering::Relaxed);
        }
    }
}

fn exceeded(limits: &UserLimits, limit: UserLimit) -> RequestError {
    RequestError::UserLimitExceeded { limit, value: limits.get(limit) }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LIMITS: UserLimits = UserLimits {
        sessions: 2,
        message_bytes: 1 << 20,
        operations_per_s: 10,
        unsent_bytes: 128 << 20,
    };

    fn end_users(limits: UserLimits) -> EndUsers {
        EndUsers::new(limits, UserTotals::UNLIMITED)
    }

    fn connect(users: &EndUsers, at_ms: u64, subject: &str) -> Result<UserQuota, RequestError> {
        users.connect(MonoTime::ZERO.after_ms(at_ms), TenantId::DEFAULT, &subject.into())
    }

    #[test]
    fn sessions_of_one_user_share_its_limits() {
        let users = end_users(LIMITS);
        let [mut first, mut second, mut other] =
            ["a", "a", "b"].map(|it| connect(&users, 0, it).unwrap());
        assert_eq!(connect(&users, 0, "a").unwrap_err(), exceeded(&LIMITS, UserLimit::Sessions));
        assert!(users.connect(MonoTime::ZERO, TenantId::from_u128(7), &"a".into()).is_ok());

        assert_eq!(first.admit_call(MonoTime::ZERO, 7, 0), Ok(()));
        assert_eq!(
            second.admit_call(MonoTime::ZERO, 0, 0),
            Err(exceeded(&LIMITS, UserLimit::Calls))
        );
        assert!(first.check_output(128 << 20).is_ok() && second.check_output(1).is_err());
        assert_eq!(other.admit_call(MonoTime::ZERO, 0, 0), Ok(()));
        drop(first);
        assert_eq!(second.admit_call(MonoTime::ZERO, 7, 0), Ok(()));
        assert!(connect(&users, 0, "a").is_ok());
    }

    #[test]
    fn credit_is_free_only_after_deliveries() {
        let mut quota = connect(&end_users(LIMITS), 0, "a").unwrap();
        quota.count_deliveries(5_000);
        (0..2).for_each(|_| quota.charge_frames(MonoTime::ZERO, 2_500, 2_500));
        assert!(!quota.resources().is_over_rate(MonoTime::ZERO));
        quota.charge_frames(MonoTime::ZERO, 200, 200);
        assert!(quota.resources().is_over_rate(MonoTime::ZERO));
    }

    #[test]
    fn new_sessions_count_towards_the_rate() {
        let users = end_users(LIMITS);
        assert_eq!((0..1_000).filter(|_| connect(&users, 0, "a").is_ok()).count(), 21);
        assert_eq!(connect(&users, 0, "a").unwrap_err(), exceeded(&LIMITS, UserLimit::Rate));
        assert!(connect(&users, 0, "b").is_ok() && connect(&users, 1_000, "a").is_ok());
    }

    #[test]
    fn large_reply_delays_further_calls() {
        let mut quota = connect(&end_users(LIMITS), 0, "a").unwrap();
        quota.charge_reply(MonoTime::ZERO, 100 * REPLY_OPERATION_BYTES);
        let is_admitted = |at_ms| quota.admit_call(MonoTime::ZERO.after_ms(at_ms), 0, 0).is_ok();
        assert_eq!([6_000, 6_100].map(is_admitted), [false, true]);
    }

    #[test]
    fn account_is_kept_until_its_rate_has_recovered() {
        let users = end_users(LIMITS);
        let publish = |at_ms, bytes| {
            connect(&users, at_ms, "a")?.admit_call(MonoTime::ZERO.after_ms(at_ms), 0, bytes)
        };
        assert_eq!(publish(0, 39 * 4096), Ok(()));
        (0..9).for_each(|number| drop(connect(&users, 0, &number.to_string())));
        assert_eq!(publish(0, 0), Err(exceeded(&LIMITS, UserLimit::Rate)));
        assert_eq!(publish(100, 0), Ok(()));
        (9..29).for_each(|number| drop(connect(&users, 5_000, &number.to_string())));
        assert_eq!(lock(&users.accounts).by_subject.len(), 20);
    }

    #[test]
    fn only_idle_accounts_and_tenants_are_forgotten() {
        let users = end_users(LIMITS);
        let _sessions = ["a", "a"].map(|it| connect(&users, 0, it).unwrap());
        let [idle, late] = [7, 8].map(TenantId::from_u128);
        drop(users.connect(MonoTime::ZERO, idle, &"a".into()));
        for number in 0..9 {
            drop(users.connect(MonoTime::ZERO.after_ms(60_000), late, &number.to_string().into()));
        }
        let is_known = |tenant| lock(&users.accounts).by_tenant.contains_key(&tenant);
        assert_eq!([TenantId::DEFAULT, idle].map(is_known), [true, false]);
        assert_eq!(
            connect(&users, 60_000, "a").unwrap_err(),
            exceeded(&LIMITS, UserLimit::Sessions)
        );
    }

    #[test]
    fn rejected_subscription_takes_no_place() {
        let users = end_users(LIMITS);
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
        let mut quota = connect(&end_users(limits), 0, "a").unwrap();
        let mut publish = |bytes| quota.admit_call(MonoTime::ZERO, 0, bytes);
        assert_eq!(publish(3 * 4096 + 1), Err(exceeded(&limits, UserLimit::MessageBytes)));
        // The burst is 40 operations, and each of these counts as four.
        assert_eq!((0..40).take_while(|_| publish(3 * 4096).is_ok()).count(), 10);
    }
}

//! The part of a broker that all end users together may use, and each user's account with it
//! (docs/operations/security.md#end-users).

use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;

use super::{Bucket, MonoTime, RateLimit, RequestError, fits_fair_share};

/// Of the last third of a resource, a user gets at most the free part divided by this.
const RESERVE_DIVISOR: u64 = 64;

/// A resource of which end users leave a part to trusted programs. All but sessions are in bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum UserResource {
    Sessions,
    Subscriptions,
    Calls,
    /// WebSocket messages that are arriving or being executed.
    Input,
    Output,
}

const RESOURCES: usize = UserResource::Output as usize + 1;

/// The limits of all end users together.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct UserTotals {
    pub sessions: u64,
    pub subscription_bytes: u64,
    pub call_bytes: u64,
    pub input_bytes: u64,
    pub output_bytes: u64,
    /// The users of each tenant get a fair share of the limits.
    pub has_tenancy: bool,
}

impl UserTotals {
    /// For the tests of other crates.
    #[doc(hidden)]
    pub const UNLIMITED: UserTotals = UserTotals {
        sessions: u64::MAX,
        subscription_bytes: u64::MAX,
        call_bytes: u64::MAX,
        input_bytes: u64::MAX,
        output_bytes: u64::MAX,
        has_tenancy: false,
    };

    fn get(&self, resource: UserResource) -> u64 {
        match resource {
            UserResource::Sessions => self.sessions,
            UserResource::Subscriptions => self.subscription_bytes,
            UserResource::Calls => self.call_bytes,
            UserResource::Input => self.input_bytes,
            UserResource::Output => self.output_bytes,
        }
    }
}

impl UserResource {
    fn exhausted(self) -> RequestError {
        let resource = match self {
            UserResource::Sessions => "connections (QUEEN_MAX_CONNECTIONS)",
            UserResource::Subscriptions => "memory for subscriptions (QUEEN_EPHEMERAL_MAX_BYTES)",
            UserResource::Calls => "memory for calls (QUEEN_EPHEMERAL_MAX_BYTES)",
            UserResource::Input => "memory for requests (QUEEN_REQUEST_BUFFER_BYTES)",
            UserResource::Output => "memory for responses (QUEEN_RESPONSE_BUFFER_BYTES)",
        };
        RequestError::UserShareExceeded { resource }
    }
}

/// The amounts that one user or a group of users holds.
#[derive(Debug, Default)]
pub struct UserUsage([AtomicU64; RESOURCES]);

impl UserUsage {
    fn get(&self, resource: UserResource) -> u64 {
        self.0[resource as usize].load(Relaxed)
    }
}

/// One user's usage and rate of input, on all cores. Cores check and charge in two steps, so a limit
/// can be exceeded by one charge per core.
#[derive(Debug)]
pub struct UserAccount {
    totals: UserTotals,
    own: UserUsage,
    tenant: Arc<UserUsage>,
    all: Arc<UserUsage>,
    /// In KiB.
    input_limit: RateLimit,
    input: Bucket,
}

impl UserAccount {
    /// A frame counts as much as this many KiB of input.
    pub const FRAME_KIB: u64 = 4;

    /// `tenant` and `all` are shared with the other users of the tenant and of the broker.
    pub fn new(
        totals: UserTotals,
        frames: RateLimit,
        tenant: Arc<UserUsage>,
        all: Arc<UserUsage>,
    ) -> UserAccount {
        let input_limit = RateLimit {
            per_second: Self::FRAME_KIB * frames.per_second,
            burst: Self::FRAME_KIB * frames.burst,
        };
        let (own, input) = Default::default();
        UserAccount { totals, own, tenant, all, input_limit, input }
    }

    pub fn held(&self, resource: UserResource) -> u64 {
        self.own.get(resource)
    }

    /// The amounts that the users of the tenant may still take, and that they hold.
    fn free_and_used(&self, resource: UserResource) -> (u64, u64) {
        let free = self.totals.get(resource).saturating_sub(self.all.get(resource));
        let used = self.tenant.get(resource);
        (if self.totals.has_tenancy { free.saturating_sub(used).div_ceil(2) } else { free }, used)
    }

    /// Whether the user may take `wanted` more. One user gets a fair share, and the last third is
    /// for users that hold little, so that many greedy ones still leave room for a newcomer.
    pub fn fits(&self, resource: UserResource, wanted: u64) -> bool {
        let (free, used) = self.free_and_used(resource);
        fits_with_reserve(self.held(resource), wanted, free, used)
    }

    /// Whether [`Self::fits`] is true while no user holds anything.
    pub fn can_ever_fit(&self, resource: UserResource, wanted: u64) -> bool {
        let total = self.totals.get(resource);
        let free = if self.totals.has_tenancy { total.div_ceil(2) } else { total };
        fits_with_reserve(0, wanted, free, 0)
    }

    /// Whether the users of the tenant have reached their limit.
    pub fn is_exhausted(&self, resource: UserResource) -> bool {
        self.free_and_used(resource).0 == 0
    }

    /// Counts input that has already been read.
    pub fn charge_input(&self, now: MonoTime, kib: u64) {
        self.input.overdraw(self.input_limit, kib, now);
    }

    pub fn charge_frames(&self, now: MonoTime, frames: u64) {
        self.charge_input(now, frames * Self::FRAME_KIB);
    }

    /// Whether reading from the user's sessions must pause.
    pub fn is_over_rate(&self, now: MonoTime) -> bool {
        self.input.has_debt(self.input_limit, now)
    }

    /// Whether a new account would allow as much input as this one.
    pub fn has_recovered(&self, now: MonoTime) -> bool {
        self.input.is_full(now)
    }
}

fn fits_with_reserve(held: u64, wanted: u64, free: u64, used: u64) -> bool {
    let reserve = free.saturating_add(used) / 3;
    fits_fair_share(held, wanted, 0, free)
        && (free - wanted >= reserve || held + wanted <= free.div_ceil(RESERVE_DIVISOR))
}

/// An amount that counts for a user until this is dropped.
#[derive(Debug)]
pub struct UserCharge {
    account: Arc<UserAccount>,
    resource: UserResource,
    amount: u64,
}

impl UserCharge {
    /// Starts at zero.
    pub fn new(account: &Arc<UserAccount>, resource: UserResource) -> UserCharge {
        UserCharge { account: Arc::clone(account), resource, amount: 0 }
    }

    pub fn amount(&self) -> u64 {
        self.amount
    }

    /// Sets the amount, even beyond the limits.
    pub fn set(&mut self, amount: u64) {
        let change = amount.wrapping_sub(std::mem::replace(&mut self.amount, amount));
        if change != 0 {
            let UserAccount { own, tenant, all, .. } = &*self.account;
            for usage in [own, tenant, all] {
                usage.0[self.resource as usize].fetch_add(change, Relaxed);
            }
        }
    }

    /// Adds to the amount, if [`UserAccount::fits`] allows it. The error names the resource.
    pub fn try_add(&mut self, amount: u64) -> Result<(), RequestError> {
        if !self.account.fits(self.resource, amount) {
            return Err(self.resource.exhausted());
        }
        self.set(self.amount + amount);
        Ok(())
    }
}

impl Drop for UserCharge {
    fn drop(&mut self) {
        self.set(0);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const FRAMES: RateLimit = RateLimit { per_second: 10, burst: 20 };

    /// Lets a new user take up to `wanted` sessions.
    fn take(totals: UserTotals, groups: [&Arc<UserUsage>; 2], wanted: usize) -> UserCharge {
        let [tenant, all] = groups.map(Arc::clone);
        let account = Arc::new(UserAccount::new(totals, FRAMES, tenant, all));
        let mut charge = UserCharge::new(&account, UserResource::Sessions);
        (0..wanted).for_each(|_| _ = charge.try_add(1));
        charge
    }

    #[test]
    fn greedy_users_leave_room_for_a_newcomer_and_stay_within_the_total() {
        let totals = UserTotals { sessions: 192, ..UserTotals::UNLIMITED };
        let (tenant, all) = Default::default();
        let users = Vec::from_iter((0..5_000).map(|_| take(totals, [&tenant, &all], 16)));
        assert_eq!([0, 7, 50, 4_999].map(|index| users[index].amount()), [16, 16, 1, 0]);
        assert_eq!(all.get(UserResource::Sessions), 192);
        drop(users);
        assert_eq!(take(totals, [&tenant, &all], 1_000).amount(), 96);
    }

    #[test]
    fn users_of_one_tenant_leave_room_for_those_of_another() {
        let totals = UserTotals { sessions: 400, has_tenancy: true, ..UserTotals::UNLIMITED };
        let (greedy, other, all) = Default::default();
        let _users = Vec::from_iter((0..500).map(|_| take(totals, [&greedy, &all], 16)));
        assert_eq!(all.get(UserResource::Sessions), 200);
        assert_eq!(take(totals, [&other, &all], 16).amount(), 16);
    }

    #[test]
    fn largest_amount_depends_on_tenancy_but_not_on_other_users() {
        for (has_tenancy, largest) in [(false, 200), (true, 100)] {
            let totals = UserTotals { sessions: 300, has_tenancy, ..UserTotals::UNLIMITED };
            let (tenant, all) = Default::default();
            let user = take(totals, [&tenant, &all], 50);
            let can_ever_fit = |wanted| user.account.can_ever_fit(UserResource::Sessions, wanted);
            assert_eq!([largest, largest + 1].map(can_ever_fit), [true, false]);
        }
    }

    #[test]
    fn input_pauses_after_the_burst_and_for_a_minute_at_most() {
        let (tenant, all) = Default::default();
        let account = UserAccount::new(UserTotals::UNLIMITED, FRAMES, tenant, all);
        let is_paused = |at_ms| account.is_over_rate(MonoTime::ZERO.after_ms(at_ms));
        account.charge_frames(MonoTime::ZERO, 20);
        assert!(!is_paused(0));
        account.charge_frames(MonoTime::ZERO, 10);
        assert_eq!([999, 1_000].map(is_paused), [true, false]);
        account.charge_frames(MonoTime::ZERO, 1_000_000);
        assert_eq!([59_999, 60_000].map(is_paused), [true, false]);
    }
}

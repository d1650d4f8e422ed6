//! Admission control for ephemeral requests: checks that the operator has not paused ephemeral
//! queues, then checks the tenant's [`Grant`] (its access and quotas).

use std::sync::Arc;
use std::sync::atomic::{AtomicU8, Ordering};

use arc_swap::ArcSwapOption;
use hashbrown::HashMap;

use crate::types::Grant;
use queen_types::{RequestError, TenantId};

const OPEN: u8 = 0;
/// State bit: the operator has paused all ephemeral queues.
const PAUSED: u8 = 1;
/// State bit: grants must be checked, because they are required or at least one is disabled.
const GRANTS: u8 = 2;

const NOT_LOADED: RequestError = RequestError::Unavailable {
    text: "tenant grants are required (QUEEN_EPHEMERAL_REQUIRE_GRANT) but not loaded yet; retry \
           once the broker has connected to its database",
};

const NO_GRANT: RequestError = RequestError::FeatureGated {
    text: "the tenant has no grant for ephemeral queues and QUEEN_EPHEMERAL_REQUIRE_GRANT is \
           set; ask the operator to add one",
};

const DISABLED: RequestError = RequestError::FeatureGated {
    text: "the tenant's grant for ephemeral queues is disabled; ask the operator to enable it",
};

/// Checked on every request. Costs one relaxed load unless a state bit is set.
#[derive(Debug)]
pub(super) struct AdmissionControl {
    state: AtomicU8,
    /// Whether tenants without a grant are rejected.
    required: bool,
    /// `None` until loaded from the database.
    grants: ArcSwapOption<HashMap<TenantId, Grant>>,
}

impl AdmissionControl {
    pub(super) fn new(required: bool) -> AdmissionControl {
        AdmissionControl {
            state: AtomicU8::new(if required { GRANTS } else { OPEN }),
            required,
            grants: ArcSwapOption::empty(),
        }
    }

    pub(super) fn paused(&self) -> bool {
        self.state.load(Ordering::Relaxed) & PAUSED != 0
    }

    pub(super) fn set_paused(&self, paused: bool) {
        self.set(PAUSED, paused);
    }

    fn set(&self, bit: u8, on: bool) {
        if on {
            self.state.fetch_or(bit, Ordering::Relaxed);
        } else {
            self.state.fetch_and(!bit, Ordering::Relaxed);
        }
    }

    pub(super) fn set_grants(&self, grants: Vec<(TenantId, Grant)>) {
        self.store_grants(grants.into_iter().collect());
    }

    /// The caller must exclude other changes of the grants.
    pub(super) fn set_grant(&self, tenant: TenantId, grant: Option<Grant>) {
        if self.grant_of(tenant) != grant {
            let mut grants = self.grants.load().as_deref().cloned().unwrap_or_default();
            grants.remove(&tenant);
            grants.extend(grant.map(|grant| (tenant, grant)));
            self.store_grants(grants);
        }
    }

    fn store_grants(&self, grants: HashMap<TenantId, Grant>) {
        let must_check = self.required || grants.values().any(|grant| !grant.enabled);
        self.grants.store(Some(Arc::new(grants)));
        self.set(GRANTS, must_check);
    }

    pub(super) fn grant_of(&self, tenant: TenantId) -> Option<Grant> {
        self.grants.load().as_ref()?.get(&tenant).copied()
    }

    pub(super) fn admits(&self, tenant: TenantId) -> Result<(), RequestError> {
        match self.state.load(Ordering::Relaxed) {
            OPEN => Ok(()),
            state if state & PAUSED != 0 => Err(RequestError::Paused),
            _ => self.check_grant(tenant),
        }
    }

    /// Neither locks nor allocates.
    pub(super) fn check_grant(&self, tenant: TenantId) -> Result<(), RequestError> {
        let grants = self.grants.load();
        let Some(grants) = grants.as_ref() else {
            return if self.required {
                Err(NOT_LOADED)
            } else {
                // The state is read with relaxed ordering, so the bit may be visible before the
                // grants.
                Ok(())
            };
        };
        match grants.get(&tenant) {
            Some(grant) if grant.enabled => Ok(()),
            Some(_) => Err(DISABLED),
            None if self.required => Err(NO_GRANT),
            None => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const OTHER: TenantId = TenantId::from_u128(2);

    fn grant(enabled: bool) -> Grant {
        Grant { enabled, max_bytes: None, max_queues: None, messages_per_second: None }
    }

    #[test]
    fn optional_grants_reject_only_disabled_tenants() {
        let admission = AdmissionControl::new(false);
        assert_eq!(admission.admits(OTHER), Ok(()));
        admission.set_grants(vec![(OTHER, grant(true))]);
        assert_eq!(admission.state.load(Ordering::Relaxed), OPEN, "fast path");
        admission.set_grants(vec![(OTHER, grant(false))]);
        assert_eq!(admission.admits(OTHER), Err(DISABLED));
        assert_eq!(admission.admits(TenantId::DEFAULT), Ok(()));
        admission.set_grants(Vec::new());
        assert_eq!(admission.admits(OTHER), Ok(()));
    }

    #[test]
    fn required_grant_must_be_loaded_and_present() {
        let admission = AdmissionControl::new(true);
        assert_eq!(admission.admits(OTHER), Err(NOT_LOADED));
        admission.set_grants(vec![(OTHER, grant(true))]);
        assert_eq!(admission.admits(OTHER), Ok(()));
        assert_eq!(admission.admits(TenantId::DEFAULT), Err(NO_GRANT));
        admission.set_grants(Vec::new());
        assert_eq!(admission.admits(OTHER), Err(NO_GRANT));
    }

    #[test]
    fn pause_takes_precedence_over_grants() {
        let admission = AdmissionControl::new(true);
        admission.set_paused(true);
        assert_eq!(admission.admits(OTHER), Err(RequestError::Paused));
        admission.set_grants(vec![(OTHER, grant(true))]);
        assert!(admission.paused());
        assert_eq!(admission.admits(OTHER), Err(RequestError::Paused));
        admission.set_paused(false);
        assert_eq!(admission.admits(OTHER), Ok(()));
        assert_eq!(admission.admits(TenantId::DEFAULT), Err(NO_GRANT));
    }
}

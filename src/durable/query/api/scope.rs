//! Applies a token's scope to the read routes.

use std::sync::Arc;

use crate::storage::like_patterns;
use queen_api::{ApiError, Request};
use queen_auth::{Action, Class, Scope};

/// The error for a request that gave only an id. It does not name the queue.
pub(crate) const ID_DENIED: &str = "the token's queen_scope claim does not permit consume on the \
    durable queue that this id belongs to; use a token that does";

/// The names that a request may see.
pub(crate) struct NameFilter {
    scope: Option<Arc<Scope>>,
    class: Class,
    /// Any one of these suffices.
    actions: &'static [Action],
}

impl NameFilter {
    /// The durable queues whose messages, dead letters, traces, timers and stream state may be read.
    pub(crate) fn contents(request: &Request<'_>) -> NameFilter {
        let scope = request.principal.scope().cloned();
        NameFilter { scope, class: Class::Durable, actions: &[Action::Consume] }
    }

    /// The names that listings and statistics may show.
    pub(crate) fn statistics(request: &Request<'_>, class: Class) -> NameFilter {
        NameFilter { scope: request.principal.scope().cloned(), class, actions: &Action::ALL }
    }

    pub(crate) fn allows(&self, name: &str) -> bool {
        self.scope.as_ref().is_none_or(|scope| {
            self.actions.iter().any(|&action| scope.allows(self.class, action, name))
        })
    }

    pub(crate) fn allows_all(&self) -> bool {
        // Only the pattern `*` matches the empty name.
        self.allows("")
    }

    /// Rejects a name that the request gave, unless it is allowed.
    pub(crate) fn permit(&self, name: &str) -> Result<(), ApiError> {
        match &self.scope {
            Some(scope) if !self.allows(name) => {
                Ok(scope.permit(self.class, Action::Consume, name)?)
            }
            _ => Ok(()),
        }
    }

    /// Rejects a request for totals that cannot be filtered, unless every name is allowed.
    pub(crate) fn permit_all(&self) -> Result<(), ApiError> {
        match &self.scope {
            Some(scope) if !self.allows_all() => Ok(scope.permit_all(self.class, Action::Consume)?),
            _ => Ok(()),
        }
    }

    /// Checks the optional `name` parameter of a listing, and returns [`Self::patterns`].
    pub(crate) fn for_listing(&self, name: Option<&str>) -> Result<Option<Vec<String>>, ApiError> {
        if let Some(name) = name {
            self.permit(name)?;
        }
        Ok(self.patterns())
    }

    /// The allowed names as a parameter for `LIKE ANY`, or `None` for all. A statement applies it
    /// before paging. As a parameter, it is also part of the key of a cached result.
    pub(crate) fn patterns(&self) -> Option<Vec<String>> {
        let scope = self.scope.as_ref().filter(|_| !self.allows_all())?;
        let patterns = self.actions.iter().flat_map(|&action| scope.patterns(self.class, action));
        Some(like_patterns(patterns))
    }
}

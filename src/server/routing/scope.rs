//! Checks a decoded request against its token's scope (docs/security.md#scopes).

use super::router::{Call, Route};
use queen_auth::{Access, Action, Class, Scope, ScopeDenied};
use queen_ephemeral::api::scope::check_command;

pub(super) fn check(scope: &Scope, route: &Route, call: &Call<'_>) -> Result<(), ScopeDenied> {
    match call {
        Call::Ephemeral(command) => check_command(scope, command),
        Call::RequestReply(call) => {
            scope.permit(Class::Ephemeral, Action::Produce, &call.queue.name)
        }
        // These carry the scope, because they filter by it or must first resolve ids to names.
        Call::Listing(_)
        | Call::Activity(_)
        | Call::Connections(_)
        | Call::Durable(..)
        | Call::Query(..) => Ok(()),
        // A session checks each frame.
        Call::Session => Ok(()),
        Call::Policies(_)
        | Call::Grants(_)
        | Call::System(_)
        | Call::Local(_)
        | Call::SetEnabled(_)
        | Call::Asset(_)
        | Call::PeerLink => check_all_names(scope, route),
    }
}

/// A route that names no queue needs the pattern `*` in each class that it covers: for `manage` if
/// it is an admin route, and otherwise for any action.
fn check_all_names(scope: &Scope, route: &Route) -> Result<(), ScopeDenied> {
    let Some(access) = route.access else {
        return Ok(());
    };
    for &class in route.classes {
        let has_all = |action| scope.permit_all(class, action).is_ok();
        if access == Access::Admin || !Action::ALL.into_iter().any(has_all) {
            scope.permit_all(class, Action::Manage)?;
        }
    }
    Ok(())
}

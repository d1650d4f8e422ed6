//! `POST /api/v1/consumer-groups/{group}/subscription`: changes a group's start position.
//!
//! No cursor moves. The new position takes effect when the group is reset.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::admin::{AdminContext, AdminOp, LockScope, Target};
use crate::queue::api::validate;
use crate::types::Command;
use queen_api::openapi::{Doc, Tag};
use queen_api::series::parse_time_us;
use queen_api::{ApiError, JsonResponse, Request};
use queen_auth::Action;
use queen_postgres::DbError;

#[derive(Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
struct SubscriptionBody {
    subscription_timestamp: String,
}

/// Sets the start position in every queue where the group is registered.
pub fn set_subscription(request: &Request<'_>) -> Result<Command, ApiError> {
    let group = validate::path_name(request, "group")?;
    let body: SubscriptionBody = request.json()?;
    Ok(Command::admin(SetSubscription {
        group,
        start_us: parse_time_us("subscriptionTimestamp", &body.subscription_timestamp)?,
        raw_timestamp: body.subscription_timestamp,
    }))
}

#[derive(Debug)]
struct SetSubscription {
    group: Box<str>,
    start_us: i64,
    /// Echoed verbatim, because clients compare it with the value they sent.
    raw_timestamp: String,
}

#[derive(Serialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
struct SubscriptionResponse<'a> {
    success: bool,
    consumer_group: &'a str,
    new_timestamp: &'a str,
    rows_updated: usize,
}

impl AdminOp for SetSubscription {
    fn scope(&self) -> LockScope {
        LockScope::None
    }

    fn permissions(&self) -> Vec<(Action, Target<'_>)> {
        vec![(Action::Manage, Target::AllQueues)]
    }

    fn run(&self, context: &mut AdminContext<'_>) -> Result<JsonResponse, DbError> {
        let rows = context.write(
            include_str!("../sql/set_start.sql"),
            &[&context.tenant_uuid(), &self.group, &self.start_us],
        )?;
        Ok(JsonResponse::ok(&SubscriptionResponse {
            success: true,
            consumer_group: &self.group,
            new_timestamp: &self.raw_timestamp,
            rows_updated: rows.len(),
        }))
    }
}

pub const DOC: Doc = Doc::new(Tag::Groups, "Set a start position")
    .bounds("One statement of at most 300 s over the tenant's groups. It reads no partition or message.")
    .note("Applies when the group is next reset.")
    .body::<SubscriptionBody>()
    .returns::<SubscriptionResponse<'_>>();

#[cfg(test)]
mod tests {
    use super::*;
    use crate::queue::api::testing::{assert_rejected, with_request};

    #[test]
    fn requires_valid_timestamp() {
        for (body, expected) in [
            ("", "a JSON body is required"),
            ("{}", "subscriptionTimestamp"),
            (r#"{"subscriptionTimestamp":null}"#, "subscriptionTimestamp"),
            (r#"{"subscriptionTimestamp":5}"#, "subscriptionTimestamp"),
            (r#"{"subscriptionTimestamp":"now"}"#, "ISO 8601"),
        ] {
            assert_rejected(with_request("", body, set_subscription), expected);
        }
    }
}

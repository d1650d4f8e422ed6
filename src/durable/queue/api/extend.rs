//! `POST /api/v1/lease/{leaseId}/extend`: extends a lease.

use std::collections::BTreeMap;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::validate;
use crate::types::{Command, Extend, Extended};
use queen_api::openapi::{Doc, Tag};
use queen_api::timestamp::Timestamp;
use queen_api::{ApiError, JsonResponse, Request};
use queen_types::limits::{DURABLE_SECONDS_MAX, POP_PARTITIONS_MAX};

const DEFAULT_EXTENSION_S: u32 = 60;

#[derive(Default, Deserialize, JsonSchema)]
struct ExtendBody {
    /// The new duration from now. Defaults to 60.
    #[schemars(with = "Option<u32>")]
    seconds: Option<Value>,
    /// Sets the counts of expired leases, by partition id. A consumer raises one before it runs the
    /// partition's first message alone, and sets it to 0 afterwards.
    #[serde(rename = "expiredLeases")]
    expired_leases: Option<BTreeMap<String, u16>>,
}

/// An unknown or malformed lease id gives 200 with `success: false`.
pub fn extend(request: &Request<'_>) -> Result<Command, ApiError> {
    let lease_id = request.param("leaseId")?.into();
    let body: ExtendBody = validate::optional_json(request)?;
    let seconds = match &body.seconds {
        None => DEFAULT_EXTENSION_S,
        Some(value) => validate::integer("seconds", value, 1..=DURABLE_SECONDS_MAX)?,
    };
    let counts = body.expired_leases.unwrap_or_default();
    if counts.len() > POP_PARTITIONS_MAX as usize {
        let text = format!("expiredLeases must name at most {POP_PARTITIONS_MAX} partitions");
        return Err(ApiError::bad_request(text));
    }
    // As in an ack, an id that is not a number matches no partition.
    let counts =
        counts.into_iter().filter_map(|(id, count)| Some((id.parse().ok()?, count.into())));
    Ok(Command::Extend(Extend { lease_id, seconds, expired_leases: counts.collect() }))
}

/// The deadline appears three times because each SDK reads a different key.
#[derive(Serialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
struct ExtendResponse<'a> {
    lease_id: &'a str,
    success: bool,
    renewed: usize,
    /// By partition id, the first offset that the lease still holds. A consumer should stop its
    /// work on an earlier message, or on one of another partition.
    #[schemars(with = "BTreeMap<String, i64>")]
    partitions: &'a BTreeMap<i64, i64>,
    new_expires_at: Option<Timestamp>,
    expires_at: Option<Timestamp>,
    #[serde(rename = "lease_expires_at")]
    lease_expires_at: Option<Timestamp>,
}

pub(crate) fn response(extended: &Extended) -> JsonResponse {
    let deadline = extended.expires_us.map(Timestamp);
    JsonResponse::ok(&ExtendResponse {
        lease_id: &extended.lease_id,
        success: !extended.partitions.is_empty(),
        renewed: extended.partitions.len(),
        partitions: &extended.partitions,
        new_expires_at: deadline,
        expires_at: deadline,
        lease_expires_at: deadline,
    })
}

pub const DOC: Doc = Doc::new(Tag::Durable, "Extend a lease")
    .bounds("Writes at most 256 cursors. A lease that is not cached takes one pass over the cursors of its \
        group, and none if that belongs to another tenant.")
    .optional_body::<ExtendBody>()
    .returns::<ExtendResponse<'_>>();

#[cfg(test)]
mod tests {
    use super::*;

    fn extend(lease_id: &str, body: &str) -> Result<Extend, ApiError> {
        let path = format!("/{lease_id}");
        match super::extend(&Request::for_test("/{leaseId}", &path, body))? {
            Command::Extend(extend) => Ok(extend),
            other => panic!("unexpected command: {other:?}"),
        }
    }

    #[test]
    fn defaults_to_one_minute() {
        for (body, seconds) in [
            ("", 60),
            ("{}", 60),
            ("{\"seconds\":null}", 60),
            ("{\"seconds\":1}", 1),
            ("{\"seconds\":120}", 120),
        ] {
            let extend = extend("a%20b", body).unwrap();
            assert_eq!((&*extend.lease_id, extend.seconds), ("a b", seconds));
        }
    }

    #[test]
    fn rejects_malformed_requests() {
        for (lease_id, body, expected) in [
            ("%ff", "", "the path is malformed"),
            ("l", "[]", "object"),
            ("l", "{\"seconds\":0}", "seconds must be a whole number from 1"),
            ("l", "{\"seconds\":-1}", "seconds must be"),
            ("l", "{\"seconds\":1.5}", "seconds must be"),
            ("l", "{\"seconds\":\"60\"}", "seconds must be"),
            ("l", "{\"seconds\":315360001}", "to 315360000"),
        ] {
            let err = extend(lease_id, body).unwrap_err();
            assert!(err.message.contains(expected), "{body}: {}", err.message);
        }
    }
}

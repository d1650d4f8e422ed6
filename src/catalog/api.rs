//! `/api/v1/policies`: lists, reads, writes and deletes a tenant's policies. A *policy* sets
//! options for all queues whose names match a pattern.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::ops::RangeInclusive;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;

use super::{PolicyChange, PolicyOutcome, Precondition};
use queen_api::openapi::{Doc, Tag};
use queen_api::ttl::{GROUP_EXPIRES, QUEUE_EXPIRES, TTL};
use queen_api::unknown::field_names;
use queen_api::{ApiError, FieldError, JsonResponse, Request, excerpt};
use queen_types::limits::{DURABLE_RETRY_LIMIT_MAX, DURABLE_SECONDS_MAX, RETRY_DELAY_MS_MAX};
use queen_types::{
    DurableDefaults, NamePattern, PolicyClass, PolicyDefinition, QueueName, QueuePolicy,
    RequestError,
};

pub enum PolicyRequest {
    /// Reads the policy with this name, or all.
    Read(Option<String>),
    Change(Box<PolicyChange>),
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
struct PolicyBody<'a> {
    /// Accepted so that a policy can be written back as it was read.
    name: Option<String>,
    /// A regular expression for queue names.
    pattern: String,
    class: Option<PolicyClass>,
    #[serde(borrow)]
    #[schemars(with = "Option<i32>")]
    priority: Option<&'a RawValue>,
    #[serde(borrow)]
    #[schemars(with = "PolicyDefinition")]
    definition: BTreeMap<String, &'a RawValue>,
    /// The policy as it was read. The write fails with 409 `policy_conflict` if it has changed
    /// since, and with 404 if it has been deleted.
    #[serde(borrow)]
    expected: Option<ExpectedPolicy<'a>>,
    /// Fails with 409 `policy_conflict` instead of replacing a policy.
    must_not_exist: Option<bool>,
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct ExpectedPolicy<'a> {
    name: String,
    pattern: String,
    class: PolicyClass,
    priority: i32,
    #[serde(borrow)]
    #[schemars(with = "PolicyDefinition")]
    definition: BTreeMap<String, &'a RawValue>,
}

#[derive(Serialize, JsonSchema)]
struct PolicyView<'a> {
    name: &'a str,
    pattern: &'a str,
    class: PolicyClass,
    priority: i32,
    definition: PolicyDefinition,
}

#[derive(Serialize, JsonSchema)]
struct PolicyList<'a> {
    policies: Vec<PolicyView<'a>>,
}

#[derive(Serialize, JsonSchema)]
struct DeletedPolicy<'a> {
    name: &'a str,
    deleted: bool,
}

fn view(policy: &QueuePolicy) -> PolicyView<'_> {
    PolicyView {
        name: &policy.name,
        pattern: policy.pattern.as_str(),
        class: policy.class,
        priority: policy.priority,
        definition: policy.definition,
    }
}

pub fn get(request: &Request<'_>) -> Result<PolicyRequest, ApiError> {
    Ok(PolicyRequest::Read(request.optional_param("name")?.map(String::from)))
}

pub fn put(request: &Request<'_>) -> Result<PolicyRequest, ApiError> {
    request.reject_query()?;
    let name = name_in_path(request)?;
    let body: PolicyBody<'_> = request.json()?;
    let expected_name = body.expected.as_ref().map(|expected| &expected.name);
    if expected_name.is_some_and(|sent| *sent != name) {
        return Err(ApiError::bad_request("expected.name must equal the name in the path"));
    }
    if body.name.is_some_and(|sent| sent != name) {
        return Err(ApiError::bad_request("name must equal the name in the path, or be omitted"));
    }
    let priority = body.priority.map(|raw| read_integer("priority", raw, i32::MIN..=i32::MAX));
    let policy = QueuePolicy {
        name,
        pattern: NamePattern::new(&body.pattern)
            .map_err(|err| ApiError::bad_request(err.to_string()))?,
        class: body.class.unwrap_or_default(),
        priority: priority.transpose()?.flatten().unwrap_or(0),
        definition: read_definition(&body.definition).map_err(|err| err.within("definition"))?,
    };
    if policy.class == PolicyClass::Ephemeral && !policy.definition.durable.is_empty() {
        return Err(ApiError::bad_request(
            "only message-ttl, expires and groupExpiresMs apply to ephemeral queues; remove the \
             other options, or set class to durable or all",
        ));
    }
    if policy.class == PolicyClass::Durable && policy.definition.group_expires_ms.is_some() {
        return Err(ApiError::bad_request(
            "groupExpiresMs applies only to ephemeral queues; set class to ephemeral or all",
        ));
    }
    let precondition = read_precondition(body.expected, body.must_not_exist == Some(true))?;
    Ok(PolicyRequest::Change(Box::new(PolicyChange::Put(policy, precondition))))
}

fn read_precondition(
    expected: Option<ExpectedPolicy<'_>>,
    must_not_exist: bool,
) -> Result<Precondition, ApiError> {
    let Some(ExpectedPolicy { name, pattern, class, priority, definition }) = expected else {
        return Ok(if must_not_exist { Precondition::Absent } else { Precondition::Any });
    };
    if must_not_exist {
        return Err(ApiError::bad_request("set either expected or mustNotExist, not both"));
    }
    Ok(Precondition::Equals(Box::new(QueuePolicy {
        name,
        pattern: NamePattern::uncompiled(&pattern),
        class,
        priority,
        definition: read_definition(&definition)
            .map_err(|err| err.within("expected.definition"))?,
    })))
}

pub fn delete(request: &Request<'_>) -> Result<PolicyRequest, ApiError> {
    request.reject_query()?;
    let name = name_in_path(request)?;
    Ok(PolicyRequest::Change(Box::new(PolicyChange::Delete { name })))
}

/// Policy names follow the rules of queue names.
fn name_in_path(request: &Request<'_>) -> Result<String, ApiError> {
    match QueueName::new(request.param("name")?) {
        Ok(name) => Ok(name.as_str().to_owned()),
        Err(err) => Err(ApiError::bad_request(format!("the policy name {err}"))),
    }
}

fn read_definition(fields: &BTreeMap<String, &RawValue>) -> Result<PolicyDefinition, FieldError> {
    let mut definition = PolicyDefinition::default();
    for (key, &raw) in fields {
        let durable = &mut definition.durable;
        let within = |range| read_integer(key, raw, range);
        match key.as_str() {
            "message-ttl" => definition.message_ttl_ms = TTL.read_one(key, Some(raw), 1)?,
            "expires" => definition.expires_ms = QUEUE_EXPIRES.read_one(key, Some(raw), 1)?,
            "groupExpiresMs" => {
                definition.group_expires_ms = GROUP_EXPIRES.read_one(key, Some(raw), 1)?
            }
            "leaseTime" => durable.lease_s = within(1..=DURABLE_SECONDS_MAX)?,
            "retryLimit" => durable.retry_limit = within(0..=DURABLE_RETRY_LIMIT_MAX)?,
            "retryDelay" => durable.retry_delay_ms = within(0..=RETRY_DELAY_MS_MAX)?,
            "maxDeliveries" => durable.max_deliveries = within(0..=DURABLE_RETRY_LIMIT_MAX)?,
            "dedupWindowSeconds" => durable.dedup_window_s = within(0..=DURABLE_SECONDS_MAX)?,
            "retentionSeconds" => durable.retention_s = within(0..=DURABLE_SECONDS_MAX)?,
            _ => {
                let others = field_names::<DurableDefaults>().join(", ");
                let problem =
                    format!("is not an option; use message-ttl, expires, groupExpiresMs, {others}");
                return Err(FieldError::new("unknown_option", excerpt(key), problem));
            }
        }
    }
    Ok(definition)
}

/// `null` leaves the option unset.
fn read_integer<T: TryFrom<i64> + PartialOrd + Display>(
    key: &str,
    raw: &RawValue,
    range: RangeInclusive<T>,
) -> Result<Option<T>, FieldError> {
    if raw.get() == "null" {
        return Ok(None);
    }
    let whole = raw.get().parse::<f64>().ok().filter(|number| number.fract() == 0.0);
    let value = whole.and_then(|number| T::try_from(number as i64).ok());
    value.filter(|value| range.contains(value)).map(Some).ok_or_else(|| {
        let problem = format!("must be a whole number from {} to {}", range.start(), range.end());
        FieldError::new("bad_request", key, problem)
    })
}

pub fn read_response(
    policies: &[QueuePolicy],
    name: Option<&str>,
) -> Result<JsonResponse, RequestError> {
    let mut policies = policies.iter().map(view);
    let Some(name) = name else {
        return Ok(JsonResponse::ok(&PolicyList { policies: policies.collect() }));
    };
    let policy = policies.find(|policy| policy.name == name);
    Ok(JsonResponse::ok(&policy.ok_or(RequestError::PolicyNotFound)?))
}

pub fn change_response(
    change: &PolicyChange,
    outcome: PolicyOutcome,
) -> Result<JsonResponse, RequestError> {
    let had_effect = outcome?;
    match change {
        PolicyChange::Put(policy, _) if had_effect => Ok(JsonResponse::ok(&view(policy))),
        PolicyChange::Put(..) => Err(RequestError::TooManyPolicies),
        PolicyChange::Delete { name } => {
            Ok(JsonResponse::ok(&DeletedPolicy { name, deleted: had_effect }))
        }
    }
}

pub const LIST: Doc = Doc::new(Tag::Policies, "List policies")
    .bounds("Up to 32 policies, from memory.")
    .returns::<PolicyList<'_>>();
pub const GET: Doc = Doc::new(Tag::Policies, "Get a policy")
    .bounds("One policy, from memory.")
    .returns::<PolicyView<'_>>();
pub const PUT: Doc = Doc::new(Tag::Policies, "Set a policy")
    .bounds(
        "32 policies per tenant. A pattern has up to 512 bytes and compiles to at most 64 KiB; \
         matching takes one step per byte of a name. A change rereads the rules and rematches \
         the queues.",
    )
    .body::<PolicyBody<'_>>()
    .returns::<PolicyView<'_>>();
pub const DELETE: Doc = Doc::new(Tag::Policies, "Delete a policy")
    .bounds("Deletes one row, then rereads the rules and rematches the queues.")
    .returns::<DeletedPolicy<'_>>();

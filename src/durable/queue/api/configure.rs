//! `POST /api/v1/configure`: creates a queue or updates its options.
//!
//! Options may appear inside `options` or at the top level of the body; `options` takes precedence.
//! An absent option keeps its stored value, `null` restores the default, and unknown keys are errors.

use std::fmt::Display;
use std::ops::RangeInclusive;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use serde_json::value::RawValue;

use super::{OptionsView, unset_options, validate};
use crate::query::api::error_response;
use crate::types::{Command, Configure, Configured, OnExpired, OptionChange, OptionChanges};
use queen_api::openapi::{Doc, Tag};
use queen_api::ttl::{DurationField, QUEUE_EXPIRES, TTL};
use queen_api::unknown::{field_names, first_unknown_key, unknown_name};
use queen_api::{ApiError, ErrorKind, FieldError, JsonResponse, Request, excerpt, strict_json};
use queen_auth::Access;
use queen_types::limits::{self, DURABLE_SECONDS_MAX};

const SINK_HOLD_SECONDS_MIN: u32 = 60;

pub(crate) const NO_KEY: &str = "encryptionEnabled needs a key; set QUEEN_ENCRYPTION_KEY on every \
                                 broker, or leave the option out";

#[derive(Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
struct ConfigureBody {
    #[schemars(with = "String", length(min = 1))]
    queue: Option<String>,
    /// `merge` (the default) or `replace`.
    mode: Option<String>,
    /// If true, a queue that does not exist is not created, and the response is 404.
    must_exist: Option<bool>,
    /// Null resets an option. Options are also accepted at the top level.
    #[schemars(with = "Option<RawOptions>")]
    options: Option<Box<RawValue>>,
}

/// An option's value is validated only after precedence has been resolved.
type RawOption = OptionChange<Value>;
/// Durations are kept as JSON text, because a [`Value`] would turn an integer above 2^64 into a
/// float.
type RawDuration = OptionChange<Box<RawValue>>;

#[derive(Default, Deserialize, JsonSchema)]
#[serde(default, rename_all = "camelCase")]
#[schemars(rename = "QueueOptions", !default)]
struct RawOptions {
    #[schemars(with = "Option<u64>")]
    lease_time: RawOption,
    #[schemars(with = "Option<u64>")]
    retry_limit: RawOption,
    #[schemars(with = "Option<u64>")]
    retry_delay: RawOption,
    #[schemars(with = "Option<bool>")]
    dead_letter_queue: RawOption,
    #[schemars(with = "Option<bool>")]
    dlq_after_max_retries: RawOption,
    #[schemars(with = "Option<u64>")]
    delayed_processing: RawOption,
    #[schemars(with = "Option<u64>")]
    window_buffer: RawOption,
    #[schemars(with = "Option<bool>")]
    retention_enabled: RawOption,
    #[schemars(with = "Option<u64>")]
    retention_seconds: RawOption,
    #[schemars(with = "Option<u64>")]
    completed_retention_seconds: RawOption,
    #[schemars(with = "Option<u64>")]
    max_wait_time_seconds: RawOption,
    #[schemars(with = "Option<bool>")]
    encryption_enabled: RawOption,
    #[schemars(with = "Option<u64>")]
    dedup_window_seconds: RawOption,
    #[schemars(with = "Option<u64>")]
    min_pop_wait_time: RawOption,
    #[schemars(with = "Option<u64>")]
    max_size: RawOption,
    #[schemars(with = "Option<String>")]
    overflow: RawOption,
    #[schemars(with = "Option<u64>")]
    max_deliveries: RawOption,
    #[schemars(with = "Option<u64>")]
    ttl_ms: RawDuration,
    #[schemars(with = "Option<u64>")]
    ttl_seconds: RawDuration,
    #[schemars(with = "Option<String>")]
    on_expired: RawOption,
    #[schemars(with = "Option<String>")]
    expired_queue: RawOption,
    #[schemars(with = "Option<u64>")]
    queue_expires_ms: RawDuration,
    #[schemars(with = "Option<u64>")]
    queue_expires_seconds: RawDuration,
    #[schemars(with = "Option<u64>")]
    ttl: RawOption,
    #[schemars(with = "Option<i32>")]
    priority: RawOption,
    #[schemars(with = "Option<String>")]
    retention_sink_hold: RawOption,
    #[schemars(with = "Option<u64>")]
    retention_sink_hold_max_seconds: RawOption,
    #[schemars(with = "Option<String>")]
    namespace: RawOption,
    #[schemars(with = "Option<String>")]
    task: RawOption,
}

/// Responds with the queue's effective options. Making a queue expire needs the same role as
/// deleting it.
pub fn configure(request: &Request<'_>) -> Result<Command, ApiError> {
    let configure = decode(request)?;
    if matches!(configure.changes.queue_expires_ms, OptionChange::Set(_)) {
        request.principal.require(Access::Admin).map_err(|err| {
            let text =
                format!("{err}, because queueExpiresMs and queueExpiresSeconds delete the queue");
            ApiError::new(ErrorKind::Auth(err), text)
        })?;
    }
    Ok(Command::Configure(Box::new(configure)))
}

fn decode(request: &Request<'_>) -> Result<Configure, ApiError> {
    let text = request.body.as_str().map_err(ApiError::bad_request)?;
    let top_level = parse_options("body", text, field_names::<ConfigureBody>())?;
    let body: ConfigureBody =
        strict_json::parse_subset("body", text).map_err(ApiError::bad_request)?;
    let queue = validate::required(body.queue, || "queue".into())?;
    let replace = match body.mode.as_deref() {
        None | Some("merge") => false,
        Some("replace") => true,
        Some(_) => {
            return Err(ApiError::bad_request(r#"mode must be "merge" or "replace""#));
        }
    };
    let nested =
        parse_options("options", body.options.as_deref().map_or("{}", RawValue::get), &[])?;
    let clamped_options = [
        (
            "dedupWindowSeconds",
            nested.dedup_window_seconds.clone().or(top_level.dedup_window_seconds.clone()),
        ),
        (
            "minPopWaitTime",
            nested.min_pop_wait_time.clone().or(top_level.min_pop_wait_time.clone()),
        ),
    ];
    let changes = validate_options(nested, top_level, &queue)?;
    let warnings =
        (clamped_options.iter().zip([&changes.dedup_window_s, &changes.min_pop_wait_ms]))
            .filter_map(|((key, sent), applied)| clamp_warning(key, sent, applied))
            .collect();
    Ok(Configure {
        queue: validate::name(queue.into(), || "queue".into())?,
        replace,
        must_exist: body.must_exist.unwrap_or(false),
        changes,
        warnings,
    })
}

pub(crate) fn no_such_queue() -> JsonResponse {
    let text = "the queue does not exist; to create it, leave out mustExist";
    error_response(404, "not_found", text)
}

fn clamp_warning(key: &str, sent: &RawOption, applied: &OptionChange<u32>) -> Option<String> {
    let (OptionChange::Set(sent), OptionChange::Set(applied)) = (sent, applied) else {
        return None;
    };
    (sent.as_f64() != Some(f64::from(*applied)))
        .then(|| format!("{key} is out of range and was set to {applied}"))
}

/// Reads the options of an object that may also have the keys in `others`.
fn parse_options(subject: &str, text: &str, others: &[&str]) -> Result<RawOptions, ApiError> {
    let known = [others, field_names::<RawOptions>()].concat();
    if let Some(key) = first_unknown_key(text, &known) {
        let path = if others.is_empty() { "options." } else { "" };
        let field = FieldError::new("unknown_option", path.to_owned() + &excerpt(&key), "");
        return Err(ApiError::new(
            ErrorKind::Field(Box::new(field)),
            unknown_name("option", &key, &known),
        ));
    }
    strict_json::parse_subset(subject, text).map_err(ApiError::bad_request)
}

fn validate_options(
    nested: RawOptions,
    mut top_level: RawOptions,
    queue: &str,
) -> Result<OptionChanges, ApiError> {
    // SDKs send these two at the top level even when the user has not set them.
    for label in [&mut top_level.namespace, &mut top_level.task] {
        if *label == OptionChange::Reset || *label == OptionChange::Set("".into()) {
            *label = OptionChange::Keep;
        }
    }
    macro_rules! option {
        ($field:ident, $key:literal, $validator:expr) => {
            nested.$field.or(top_level.$field).try_map(|value| $validator($key, &value))?
        };
    }
    let limits = validate_limits(&nested, &top_level, queue)?;
    let seconds = within(0..=DURABLE_SECONDS_MAX);
    Ok(OptionChanges {
        lease_s: option!(lease_time, "leaseTime", within(1..=DURABLE_SECONDS_MAX)),
        retry_limit: option!(
            retry_limit,
            "retryLimit",
            within(0..=limits::DURABLE_RETRY_LIMIT_MAX)
        ),
        retry_delay_ms: option!(retry_delay, "retryDelay", within(0..=limits::RETRY_DELAY_MS_MAX)),
        dead_letter_queue: option!(dead_letter_queue, "deadLetterQueue", boolean),
        dead_letter_after_retries: option!(dlq_after_max_retries, "dlqAfterMaxRetries", boolean),
        delay_s: option!(delayed_processing, "delayedProcessing", seconds),
        window_s: option!(window_buffer, "windowBuffer", seconds),
        retention_enabled: option!(retention_enabled, "retentionEnabled", boolean),
        retention_s: option!(retention_seconds, "retentionSeconds", seconds),
        completed_retention_s: option!(
            completed_retention_seconds,
            "completedRetentionSeconds",
            seconds
        ),
        max_wait_s: option!(max_wait_time_seconds, "maxWaitTimeSeconds", seconds),
        encryption: option!(encryption_enabled, "encryptionEnabled", boolean),
        dedup_window_s: option!(
            dedup_window_seconds,
            "dedupWindowSeconds",
            clamped(DURABLE_SECONDS_MAX)
        ),
        min_pop_wait_ms: option!(
            min_pop_wait_time,
            "minPopWaitTime",
            clamped(limits::MIN_POP_WAIT_MS_MAX)
        ),

        ttl_s: option!(ttl, "ttl", seconds),
        priority: option!(priority, "priority", within(i32::MIN..=i32::MAX)),
        sink_hold: option!(retention_sink_hold, "retentionSinkHold", sink_name),
        sink_hold_max_s: option!(
            retention_sink_hold_max_seconds,
            "retentionSinkHoldMaxSeconds",
            within(SINK_HOLD_SECONDS_MIN..=limits::SINK_HOLD_SECONDS_MAX)
        ),
        namespace: option!(namespace, "namespace", label),
        task: option!(task, "task", label),
        ..limits
    })
}

/// The options that limit the size of a queue and the life of its messages.
fn validate_limits(
    nested: &RawOptions,
    top_level: &RawOptions,
    queue: &str,
) -> Result<OptionChanges, ApiError> {
    let raw =
        |field: fn(&RawOptions) -> &RawOption| field(nested).clone().or(field(top_level).clone());
    let text =
        |field: fn(&RawOptions) -> &RawDuration| field(nested).clone().or(field(top_level).clone());
    Ok(OptionChanges {
        max_size: raw(|all| &all.max_size)
            .try_map(|value| validate::integer("maxSize", &value, 0..=limits::DURABLE_SIZE_MAX))?,
        drop_oldest: raw(|all| &all.overflow).try_map(|value| match value.as_str() {
            Some(word @ ("reject" | "dropOldest")) => Ok(word == "dropOldest"),
            _ => Err(invalid("overflow", r#""reject" or "dropOldest""#)),
        })?,
        max_deliveries: raw(|all| &all.max_deliveries).try_map(|value| {
            validate::integer("maxDeliveries", &value, 0..=limits::DURABLE_RETRY_LIMIT_MAX)
        })?,
        message_ttl_ms: duration(TTL, [text(|all| &all.ttl_ms), text(|all| &all.ttl_seconds)])?,
        queue_expires_ms: duration(
            QUEUE_EXPIRES,
            [text(|all| &all.queue_expires_ms), text(|all| &all.queue_expires_seconds)],
        )?,
        on_expired: on_expired(raw(|all| &all.on_expired), raw(|all| &all.expired_queue), queue)?,
        ..OptionChanges::default()
    })
}

/// Reads a duration option from its two spellings: milliseconds and seconds.
fn duration(
    field: DurationField,
    spellings: [RawDuration; 2],
) -> Result<OptionChange<u64>, FieldError> {
    let unset = if spellings.iter().any(|option| matches!(option, OptionChange::Reset)) {
        OptionChange::Reset
    } else {
        OptionChange::Keep
    };
    let [ms, seconds] = spellings.map(|option| match option {
        OptionChange::Set(text) => Some(text),
        _ => None,
    });
    Ok(field
        .read(ms.as_deref(), seconds.as_deref())
        .map_err(|err| err.within("options"))?
        .map_or(unset, OptionChange::Set))
}

/// `onExpired` and `expiredQueue` change together.
fn on_expired(
    action: RawOption,
    target: RawOption,
    queue: &str,
) -> Result<OptionChange<OnExpired>, ApiError> {
    use OptionChange::{Keep, Reset, Set};
    let error =
        |code, field, problem| Err(FieldError::new(code, field, problem).within("options").into());
    let action = match &action {
        Keep if !matches!(target, Set(_)) => return Ok(Keep),
        Keep | Reset => "dlq",
        Set(value) => value.as_str().unwrap_or_default(),
    };
    match (action, target.try_map(|value| label("expiredQueue", &value))?) {
        ("forward", Set(name)) if *name == *queue => {
            error("expired_queue_self", "expiredQueue", "must name another queue")
        }
        ("forward", Set(name)) if !name.is_empty() => Ok(Set(OnExpired::Forward(name))),
        ("forward", _) => error("expired_queue_required", "expiredQueue", "is required to forward"),
        ("dlq" | "drop", Set(_)) => error(
            "expired_queue_not_allowed",
            "expiredQueue",
            r#"must be sent with onExpired: "forward""#,
        ),
        ("dlq", _) => Ok(Set(OnExpired::Dlq)),
        ("drop", _) => Ok(Set(OnExpired::Drop)),
        _ => error("on_expired_unknown", "onExpired", r#"must be "dlq", "forward" or "drop""#),
    }
}

fn within<T>(range: RangeInclusive<T>) -> impl Fn(&str, &Value) -> Result<T, ApiError>
where
    T: TryFrom<i64> + PartialOrd + Display + Clone,
{
    move |key, value| validate::integer(key, value, range.clone())
}

/// Accepts any integer and clamps it to `0..=max`.
fn clamped(max: u32) -> impl Fn(&str, &Value) -> Result<u32, ApiError> {
    move |key, value| match validate::as_integer(value) {
        Some(number) => Ok(number.clamp(0, max.into()) as u32),
        None => Err(invalid(key, "a whole number")),
    }
}

fn boolean(key: &str, value: &Value) -> Result<bool, ApiError> {
    value.as_bool().ok_or_else(|| invalid(key, "true or false"))
}

/// A namespace or task. The empty string clears it.
fn label(key: &str, value: &Value) -> Result<Box<str>, ApiError> {
    match value.as_str() {
        Some("") => Ok("".into()),
        Some(text) => validate::name(text.into(), || key.into()),
        None => Err(invalid(key, "a string")),
    }
}

fn sink_name(key: &str, value: &Value) -> Result<Box<str>, ApiError> {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"._-".contains(&byte);
    value
        .as_str()
        .filter(|text| text.len() <= limits::SINK_HOLD_BYTES_MAX && text.bytes().all(is_allowed))
        .map(Into::into)
        .ok_or_else(|| invalid(key, "at most 64 letters, digits, dots, underscores and hyphens"))
}

fn invalid(key: &str, expected: &str) -> ApiError {
    ApiError::bad_request(format!("{key} must be {expected}"))
}

#[derive(Serialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
struct ConfigureResponse<'a> {
    configured: bool,
    queue_id: String,
    /// Always null: configuring a queue creates no partition.
    partition_id: (),
    queue: &'a str,
    namespace: &'a str,
    task: &'a str,
    storage: &'static str,
    options: EffectiveOptions<'a>,
    /// Names `retryLimit` and `retryDelay` while they are unset, and so have only nominal values.
    unset_options: Vec<&'static str>,
    /// The options that do not take effect as they were sent, if any.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    warnings: Vec<&'a str>,
}

#[derive(Serialize, JsonSchema)]
struct EffectiveOptions<'a> {
    #[serde(flatten)]
    options: OptionsView,
    namespace: &'a str,
    task: &'a str,
}

pub(crate) fn response(configured: &Configured) -> JsonResponse {
    let namespace = &*configured.namespace;
    let task = &*configured.task;
    JsonResponse::ok(&ConfigureResponse {
        configured: true,
        queue_id: configured.queue_id.to_string(),
        partition_id: (),
        queue: &configured.queue,
        namespace,
        task,
        storage: "segments",
        options: EffectiveOptions {
            options: OptionsView::from(&configured.options),
            namespace,
            task,
        },
        unset_options: unset_options(&configured.options),
        warnings: configured.warnings.iter().map(String::as_str).collect(),
    })
}

pub const DOC: Doc = Doc::new(Tag::Durable, "Configure a queue")
    .bounds("Writes one queue. A changed TTL or size limit is applied to stored messages in the background, \
        at most 512 per commit.")
    .note("Setting `queueExpiresMs` or `queueExpiresSeconds` needs admin access.")
    .body::<ConfigureBody>()
    .returns::<ConfigureResponse<'_>>();

#[cfg(test)]
mod tests {
    use super::*;
    use crate::queue::api::testing::assert_rejected;
    use crate::types::OptionChange::{Keep, Reset, Set};
    use queen_api::ErrorKind;

    fn configure(body: &str) -> Result<Configure, ApiError> {
        decode(&Request::for_test("/", "/", body))
    }

    fn changes(options: &str) -> OptionChanges {
        let body = format!(r#"{{"queue":"q","options":{options}}}"#);
        configure(&body).unwrap().changes
    }

    #[test]
    fn queue_name_alone_changes_nothing() {
        for rest in ["", r#","options":{}"#, r#","options":null,"mode":null"#, r#","mode":"merge""#]
        {
            let configure = configure(&format!(r#"{{"queue":"a.b"{rest}}}"#)).unwrap();
            assert_eq!((&*configure.queue, configure.replace), ("a.b", false));
            assert_eq!(configure.changes, OptionChanges::default());
        }
        let replace = configure(r#"{"queue":"q","mode":"replace"}"#).unwrap();
        assert!(replace.replace);
    }

    #[test]
    fn decodes_all_options() {
        let options = "{\"leaseTime\":30,\"retryLimit\":0,\"retryDelay\":2500,\"deadLetterQueue\":false,\
             \"dlqAfterMaxRetries\":false,\"delayedProcessing\":3,\"windowBuffer\":2,\
             \"retentionEnabled\":true,\"retentionSeconds\":60,\"completedRetentionSeconds\":61,\
             \"maxWaitTimeSeconds\":7,\"encryptionEnabled\":true,\"dedupWindowSeconds\":62,\
             \"minPopWaitTime\":250,\"maxSize\":1000,\"ttl\":4242,\"priority\":-3,\
             \"retentionSinkHold\":\"a.B_c-9\",\"retentionSinkHoldMaxSeconds\":60,\
             \"namespace\":\"n\",\"task\":\"t\"}";
        let all = changes(options);
        let expected = OptionChanges {
            lease_s: Set(30),
            retry_limit: Set(0),
            retry_delay_ms: Set(2_500),
            dead_letter_queue: Set(false),
            dead_letter_after_retries: Set(false),
            delay_s: Set(3),
            window_s: Set(2),
            retention_enabled: Set(true),
            retention_s: Set(60),
            completed_retention_s: Set(61),
            max_wait_s: Set(7),
            encryption: Set(true),
            dedup_window_s: Set(62),
            min_pop_wait_ms: Set(250),
            max_size: Set(1_000),
            ttl_s: Set(4_242),
            priority: Set(-3),
            sink_hold: Set("a.B_c-9".into()),
            sink_hold_max_s: Set(60),
            namespace: Set("n".into()),
            task: Set("t".into()),
            ..OptionChanges::default()
        };
        assert_eq!(all, expected);
        let mut nulls: serde_json::Map<String, Value> = serde_json::from_str(options).unwrap();
        nulls.values_mut().for_each(|value| *value = Value::Null);
        let all = changes(&Value::Object(nulls).to_string());
        assert_eq!((all.lease_s, all.priority), (Reset, Reset));
        assert_eq!((all.namespace, all.sink_hold), (Reset, Reset));
    }

    #[test]
    fn nested_options_override_top_level() {
        let configure = configure(
            "{\"queue\":\"q\",\"leaseTime\":5,\"retryLimit\":6,\"ttl\":null,\
             \"namespace\":\"outside\",\"task\":\"outside\",\
             \"options\":{\"leaseTime\":7,\"task\":\"inside\"}}",
        );
        let changes = configure.unwrap().changes;
        assert_eq!((changes.lease_s, changes.retry_limit), (Set(7), Set(6)));
        assert_eq!(changes.ttl_s, Reset);
        assert_eq!(changes.namespace, Set("outside".into()));
        assert_eq!(changes.task, Set("inside".into()));
    }

    #[test]
    fn ignores_empty_top_level_labels() {
        for outside in ["null", "\"\""] {
            let body = format!(r#"{{"queue":"q","namespace":{outside},"task":{outside}}}"#);
            let changes = configure(&body).unwrap().changes;
            assert_eq!((changes.namespace, changes.task), (Keep, Keep));
        }
        assert_eq!(changes(r#"{"namespace":""}"#).namespace, Set("".into()));
    }

    #[test]
    fn clamps_wait_and_dedup_window() {
        for (options, wait, window) in [
            (r#"{"minPopWaitTime":90000,"dedupWindowSeconds":-1}"#, 60_000, 0),
            (r#"{"minPopWaitTime":-5,"dedupWindowSeconds":0}"#, 0, 0),
            (
                r#"{"minPopWaitTime":60000.0,"dedupWindowSeconds":99999999999999999999}"#,
                60_000,
                315_360_000,
            ),
        ] {
            let changes = changes(options);
            assert_eq!(changes.min_pop_wait_ms, Set(wait));
            assert_eq!(changes.dedup_window_s, Set(window));
        }
    }

    #[test]
    fn rejects_malformed_requests() {
        for (body, expected) in [
            ("", "a JSON body is required"),
            ("{}", "queue is required"),
            (r#"{"queue":null}"#, "queue is required"),
            (r#"{"queue":5}"#, "queue"),
            (r#"{"queue":""}"#, "queue must not be empty"),
            (r#"{"queue":"q","mode":"upsert"}"#, "\"merge\" or \"replace\""),
            (r#"{"queue":"q","mode":1}"#, "mode"),
            (r#"{"queue":"q","options":[]}"#, "options"),
            (r#"{"queue":"q","leaseTime":"x"}"#, "leaseTime must be"),
            (r#"{"queue":"q","namespace":5}"#, "namespace must be a string"),
            (r#"{"queue":"q","namespace":"\n"}"#, "namespace must not"),
        ] {
            assert_rejected(configure(body), expected);
        }
        let long = "x".repeat(513);
        for body in [
            format!(r#"{{"queue":"{long}"}}"#),
            format!(r#"{{"queue":"q","options":{{"task":"{long}"}}}}"#),
        ] {
            let err = configure(&body).unwrap_err();
            assert_eq!(err.kind, ErrorKind::NameTooLong);
        }
    }

    #[test]
    fn rejects_invalid_option_values() {
        for option in [
            r#""leaseTime":0"#,
            r#""leaseTime":-1"#,
            r#""leaseTime":1.5"#,
            r#""leaseTime":315360001"#,
            r#""leaseTime":1e300"#,
            r#""leaseTime":true"#,
            r#""retryLimit":-1"#,
            r#""retryLimit":1000001"#,
            r#""retryDelay":-1"#,
            r#""retryDelay":86400001"#,
            r#""deadLetterQueue":1"#,
            r#""dlqAfterMaxRetries":"true""#,
            r#""delayedProcessing":-1"#,
            r#""windowBuffer":{}"#,
            r#""retentionEnabled":0"#,
            r#""retentionSeconds":-1"#,
            r#""completedRetentionSeconds":"1""#,
            r#""maxWaitTimeSeconds":-1"#,
            r#""encryptionEnabled":[]"#,
            r#""dedupWindowSeconds":"1""#,
            r#""minPopWaitTime":0.5"#,
            r#""maxSize":-1"#,
            r#""maxSize":1000000000001"#,
            r#""ttl":-1"#,
            r#""priority":2147483648"#,
            r#""retentionSinkHold":"a b""#,
            r#""retentionSinkHold":7"#,
            r#""retentionSinkHoldMaxSeconds":59"#,
            r#""retentionSinkHoldMaxSeconds":31536001"#,
            r#""namespace":{}"#,
            r#""task":true"#,
        ] {
            let key = option.split('"').nth(1).unwrap();
            for body in [
                format!(r#"{{"queue":"q","options":{{{option}}}}}"#),
                format!(r#"{{"queue":"q",{option}}}"#),
            ] {
                let err = configure(&body).unwrap_err();
                assert!(err.message.starts_with(key), "{body}: {}", err.message);
            }
        }
        let long = format!("\"{}\"", "x".repeat(65));
        let body = format!(r#"{{"queue":"q","retentionSinkHold":{long}}}"#);
        assert!(configure(&body).is_err());
    }
}

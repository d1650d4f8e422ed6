//! `POST /api/v1/ephemeral/configure`: declares a queue and sets its options.

use std::borrow::Cow;
use std::collections::BTreeMap;

use schemars::JsonSchema;
use serde::de::IgnoredAny;
use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;

use super::options::OptionsView;
use super::{bad_request, queue_name, read_ttl};
use crate::types::{Command, Configure, EffectiveOptions, Policy, QueueOptions, WindowBuffer};
use queen_api::json::required;
use queen_api::openapi::{Doc, Tag};
use queen_api::ttl::{GROUP_EXPIRES, QUEUE_EXPIRES, Unsigned};
use queen_api::unknown::amqp_advice;
use queen_api::{FieldError, JsonResponse, Request, excerpt, strict_json};
use queen_types::RequestError;
use queen_types::limits;

#[derive(Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
#[schemars(rename = "EphemeralConfigure")]
struct ConfigureBody<'a> {
    #[schemars(with = "String", length(min = 1))]
    queue: Option<String>,
    /// If true, a queue that does not exist is not created, and the response is 404.
    must_exist: Option<bool>,
    // Kept as text, because it is stored and echoed exactly as sent.
    #[serde(borrow)]
    #[schemars(with = "Option<RawOptions<'a>>")]
    options: Option<&'a RawValue>,
}

/// Values stay raw so that oversized integers saturate and errors can quote the input.
#[derive(Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", expecting = "an object")]
#[schemars(rename = "EphemeralOptions")]
struct RawOptions<'a> {
    #[serde(borrow)]
    #[schemars(with = "Option<u64>")]
    max_bytes: Option<&'a RawValue>,
    #[schemars(with = "Option<u64>")]
    max_length: Option<&'a RawValue>,
    /// `reject` (the default) or `dropOldest`.
    #[schemars(with = "Option<String>")]
    policy: Option<&'a RawValue>,
    #[schemars(with = "Option<u64>")]
    ttl_ms: Option<&'a RawValue>,
    #[schemars(with = "Option<u64>")]
    ttl_seconds: Option<&'a RawValue>,
    #[schemars(with = "Option<u64>")]
    queue_expires_ms: Option<&'a RawValue>,
    #[schemars(with = "Option<u64>")]
    queue_expires_seconds: Option<&'a RawValue>,
    #[schemars(with = "Option<u64>")]
    group_expires_ms: Option<&'a RawValue>,
    #[schemars(with = "Option<u64>")]
    group_expires_seconds: Option<&'a RawValue>,
    #[schemars(with = "Option<u64>")]
    lease_seconds: Option<&'a RawValue>,
    #[schemars(with = "Option<u64>")]
    retry_limit: Option<&'a RawValue>,
    #[schemars(with = "Option<RawWindow<'a>>")]
    window_buffer: Option<&'a RawValue>,
    #[serde(flatten)]
    #[schemars(skip)]
    unknown: BTreeMap<String, IgnoredAny>,
}

#[derive(Deserialize, JsonSchema)]
#[serde(expecting = "an object")]
#[schemars(inline)]
struct RawWindow<'a> {
    #[serde(borrow)]
    #[schemars(with = "Option<u64>")]
    ms: Option<&'a RawValue>,
    #[schemars(with = "Option<u64>")]
    count: Option<&'a RawValue>,
    #[serde(flatten)]
    #[schemars(skip)]
    unknown: BTreeMap<String, IgnoredAny>,
}

#[derive(Serialize, JsonSchema)]
#[schemars(rename = "EphemeralConfigured")]
struct ConfigureResponse<'a> {
    queue: &'a str,
    options: &'a RawValue,
    declared: bool,
    durable: bool,
    effective: OptionsView,
    /// The options that were lowered to a limit, if any.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    warnings: Vec<String>,
}

/// Decodes the requested options. The registry later clamps them to the broker's limits.
pub fn decode<'a>(request: &Request<'a>) -> Result<Command<'a>, RequestError> {
    let body: ConfigureBody<'_> = request.json().map_err(bad_request)?;
    let queue = queue_name(required(body.queue, "queue")?)?;
    let text = body.options.map_or("{}", RawValue::get);
    if text.len() > limits::OPTIONS_BYTES_MAX {
        return Err(RequestError::bad_request(format!(
            "options must be at most {} bytes of JSON",
            limits::OPTIONS_BYTES_MAX
        )));
    }
    Ok(Command::Configure(Box::new(Configure {
        queue,
        options: read_options(text)?,
        options_as_sent: Cow::Borrowed(text),
        must_exist: body.must_exist.unwrap_or(false),
        stored: false,
    })))
}

/// Parses a declaration from the catalog, which stores the options as the client sent them.
///
/// # Errors
/// The row is invalid, because it was edited by hand or written by a newer version.
pub fn read_declaration(queue: &str, options: &str) -> Result<Configure<'static>, RequestError> {
    Ok(Configure {
        queue: queue_name(queue.to_owned())?,
        options: read_options(options)?,
        options_as_sent: Cow::Owned(options.to_owned()),
        must_exist: false,
        stored: true,
    })
}

pub(super) fn response(
    configure: &Configure<'_>,
    effective: &EffectiveOptions,
    durable: bool,
) -> JsonResponse {
    let body = ConfigureResponse {
        queue: configure.queue.as_str(),
        options: serde_json::from_str(&configure.options_as_sent).expect("validated by decode"),
        declared: true,
        durable,
        effective: OptionsView::exact(effective),
        warnings: lowered_options(&configure.options, effective),
    };
    JsonResponse::new(201, &body)
}

/// Returns one sentence for each option whose effective value is below the requested one.
fn lowered_options(sent: &QueueOptions, effective: &EffectiveOptions) -> Vec<String> {
    let mut warnings = Vec::new();
    let mut check = |key: &str, sent: Option<u64>, applied: Option<u64>, limit: &str| {
        if let Some((sent, applied)) = sent.zip(applied)
            && applied < sent
        {
            warnings.push(format!("{key} was lowered to {applied} by {limit}"));
        }
    };
    let setting = "QUEEN_EPHEMERAL_QUEUE_MAX_BYTES";
    check("maxBytes", sent.max_bytes, Some(effective.max_bytes), setting);
    let setting = "QUEEN_EPHEMERAL_QUEUE_MAX_LENGTH";
    check("maxLength", sent.max_length, Some(effective.max_length), setting);
    check("ttlMs", sent.ttl_ms, effective.ttl_ms, "a policy or the broker's maximum TTL");
    check("queueExpiresMs", sent.queue_expires_ms, effective.queue_expires_ms, "a policy");
    check("groupExpiresMs", sent.group_expires_ms, effective.group_expires_ms, "a policy");
    let fixed = "the broker's maximum";
    let lease_s = sent.lease_ms.map(|ms| ms / 1_000);
    check("leaseSeconds", lease_s, Some(effective.lease_ms / 1_000), fixed);
    check("retryLimit", sent.retry_limit, Some(effective.retry_limit.into()), fixed);
    let window = effective.window_buffer;
    check("windowBuffer.ms", Some(sent.window_buffer.ms), Some(window.ms), fixed);
    check("windowBuffer.count", Some(sent.window_buffer.count), Some(window.count), fixed);
    warnings
}

/// Parses a JSON object of queue options.
///
/// # Errors
/// An option is unknown or has an invalid value.
pub fn read_options(text: &str) -> Result<QueueOptions, RequestError> {
    let raw: RawOptions<'_> =
        strict_json::parse("options", text).map_err(RequestError::bad_request)?;
    if let Some(key) = raw.unknown.keys().next() {
        return Err(unknown_option("options", &excerpt(key)));
    }
    let in_options = |err: FieldError| err.within("options");
    let unless_zero = |value: Option<u64>| value.filter(|value| *value > 0);
    Ok(QueueOptions {
        max_bytes: unless_zero(read_unsigned("options.maxBytes", raw.max_bytes)?),
        max_length: unless_zero(read_unsigned("options.maxLength", raw.max_length)?),
        policy: read_policy(raw.policy)?,
        ttl_ms: read_ttl(raw.ttl_ms, raw.ttl_seconds, None).map_err(in_options)?,
        queue_expires_ms: QUEUE_EXPIRES
            .read(raw.queue_expires_ms, raw.queue_expires_seconds)
            .map_err(in_options)?,
        group_expires_ms: GROUP_EXPIRES
            .read(raw.group_expires_ms, raw.group_expires_seconds)
            .map_err(in_options)?,
        lease_ms: unless_zero(read_unsigned("options.leaseSeconds", raw.lease_seconds)?)
            .map(|seconds| seconds.saturating_mul(1_000)),
        retry_limit: read_unsigned("options.retryLimit", raw.retry_limit)?,
        window_buffer: read_window(raw.window_buffer)?,
    })
}

fn read_policy(raw: Option<&RawValue>) -> Result<Policy, RequestError> {
    let Some(raw) = raw else {
        return Ok(Policy::default());
    };
    match serde_json::from_str::<String>(raw.get()).as_deref() {
        Ok("reject") => Ok(Policy::Reject),
        Ok("dropOldest") => Ok(Policy::DropOldest),
        _ => Err(RequestError::bad_request(format!(
            "options.policy must be \"reject\" or \"dropOldest\", not {}",
            excerpt(raw.get())
        ))),
    }
}

fn read_window(raw: Option<&RawValue>) -> Result<WindowBuffer, RequestError> {
    const FIELD: &str = "options.windowBuffer";
    let text = raw.map_or("{}", RawValue::get);
    let RawWindow { ms, count, unknown } =
        strict_json::parse(FIELD, text).map_err(RequestError::bad_request)?;
    if let Some(key) = unknown.keys().next() {
        return Err(unknown_option(FIELD, &excerpt(key)));
    }
    Ok(WindowBuffer {
        ms: read_unsigned("options.windowBuffer.ms", ms)?.unwrap_or(0),
        count: read_unsigned("options.windowBuffer.count", count)?.unwrap_or(0),
    })
}

/// Reads a non-negative integer, saturating at `u64::MAX`.
fn read_unsigned(field: &str, raw: Option<&RawValue>) -> Result<Option<u64>, RequestError> {
    let text = raw.map_or("null", RawValue::get);
    match Unsigned::read(text) {
        Unsigned::Absent => Ok(None),
        Unsigned::Value(value) => Ok(Some(value)),
        Unsigned::Negative | Unsigned::NotInteger => Err(RequestError::bad_request(format!(
            "{field} must be an integer of at least 0, not {}",
            excerpt(text)
        ))),
    }
}

/// Unknown options are rejected, so that a client never relies on one that has no effect.
fn unknown_option(object: &str, key: &str) -> RequestError {
    let durable_only = object == "options" && matches!(key, "onExpired" | "expiredQueue");
    let (reason, rule) = if durable_only {
        ("option_not_on_class", "does not exist on ephemeral queues".to_owned())
    } else if let Some(advice) = amqp_advice(key) {
        ("unknown_option", format!("is not an option; {advice}"))
    } else {
        ("unknown_option", "is not an option".to_owned())
    };
    FieldError::new(reason, key, rule).within(object).into()
}

pub const DOC: Doc = Doc::new(Tag::Ephemeral, "Configure an ephemeral queue")
    .bounds(
        "At most 64 KiB of options. The queue counts towards the tenant's grant, and its \
         partitions are updated a few hundred at a time, between other requests.",
    )
    .body::<ConfigureBody<'_>>()
    .creates::<ConfigureResponse<'_>>();

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::tests::bad_request_text;

    fn configure(body: &str) -> Result<Configure<'_>, RequestError> {
        match decode(&Request::for_test("", "", body))? {
            Command::Configure(configure) => Ok(*configure),
            other => panic!("{other:?}"),
        }
    }

    fn options(text: &str) -> Result<QueueOptions, RequestError> {
        let body = format!(r#"{{"queue":"q","options":{text}}}"#);
        configure(&body).map(|configure| configure.options)
    }

    #[test]
    fn options_have_defaults() {
        for body in [
            r#"{"queue":"q"}"#,
            r#"{"queue":"q","options": null }"#,
            r#"{"queue":"q","options":{}}"#,
        ] {
            let configure = configure(body).unwrap();
            assert_eq!(configure.options, QueueOptions::default());
            assert_eq!(configure.options_as_sent, "{}");
        }
    }

    #[test]
    fn decodes_all_options() {
        let sent = "{ \"maxLength\":7, \"maxBytes\":99999999999999999999999, \
                \"policy\":\"drop\\u004fldest\",\"ttlSeconds\":300,\"leaseSeconds\":2,\
                \"retryLimit\":0,\"windowBuffer\":{\"count\":5} }";
        let body = format!(r#"{{"options": {sent} ,"queue":"q"}}"#);
        let configure = configure(&body).unwrap();
        assert_eq!(configure.options_as_sent, sent);
        assert_eq!(
            configure.options,
            QueueOptions {
                max_bytes: Some(u64::MAX),
                max_length: Some(7),
                policy: Policy::DropOldest,
                ttl_ms: Some(300_000),
                lease_ms: Some(2_000),
                retry_limit: Some(0),
                window_buffer: WindowBuffer { ms: 0, count: 5 },
                group_expires_ms: None,
                queue_expires_ms: None,
            }
        );
    }

    #[test]
    fn null_and_zero_options() {
        let nulls = "{\"policy\":null,\"maxBytes\":null,\"maxLength\":null,\"ttlSeconds\":null,\
                 \"leaseSeconds\":null,\"retryLimit\":null,\"windowBuffer\":null}";
        assert_eq!(options(nulls), Ok(QueueOptions::default()));
        let zeros = "{\"maxBytes\":0,\"maxLength\":0,\"ttlSeconds\":0,\"leaseSeconds\":0,\
                 \"windowBuffer\":{\"ms\":null,\"count\":0}}";
        assert_eq!(options(zeros), Ok(QueueOptions::default()));
    }

    #[test]
    fn unknown_options_are_named() {
        let named = |text: &str| match options(text).unwrap_err() {
            RequestError::BadRequest { text, reason: Some(reason), field: Some(field) } => {
                assert!(text.contains(&field), "{text}");
                (reason, field)
            }
            other => panic!("{other:?}"),
        };
        let unknown = |field: &str| ("unknown_option", field.to_owned());
        assert_eq!(named(r#"{"ttlSecond":1}"#), unknown("options.ttlSecond"));
        assert_eq!(named(r#"{"ttl":1}"#), unknown("options.ttl"));
        assert_eq!(named(r#"{"MaxBytes":1}"#), unknown("options.MaxBytes"));
        assert_eq!(
            named(r#"{"windowBuffer":{"ms":1,"size":{"a":1}}}"#),
            unknown("options.windowBuffer.size")
        );
        for key in ["onExpired", "expiredQueue"] {
            let (reason, field) = named(&format!(r#"{{"{key}":"dlq"}}"#));
            assert_eq!(reason, "option_not_on_class");
            assert_eq!(field, format!("options.{key}"));
        }
        let (_, field) = named(&format!(r#"{{"{}":1}}"#, "k".repeat(10_000)));
        assert!(field.len() < 100);
    }

    #[test]
    fn malformed_options() {
        for key in ["maxBytes", "maxLength", "leaseSeconds", "retryLimit"] {
            for value in ["-1", "1.5", "5.0", "1e3", r#""5""#, "true", "[]", "{}"] {
                let err = options(&format!(r#"{{"{key}":{value}}}"#)).unwrap_err();
                let text = bad_request_text(err);
                assert!(text.contains(&format!("options.{key} must be")), "{text}");
            }
        }
        for value in [r#""REJECT""#, r#""""#, "1", "true"] {
            let err = options(&format!(r#"{{"policy":{value}}}"#)).unwrap_err();
            assert!(bad_request_text(err).contains("options.policy must be"));
        }
        for (text, part) in [
            ("[]", "options is not valid"),
            (r#""x""#, "options is not valid"),
            (r#"{"policy":"reject","policy":"reject"}"#, "duplicate field `policy`"),
            (r#"{"windowBuffer":5}"#, "options.windowBuffer is not valid"),
            (r#"{"windowBuffer":[1,2]}"#, "options.windowBuffer is not valid"),
            (r#"{"windowBuffer":{"ms":-1}}"#, "options.windowBuffer.ms must be"),
            (r#"{"windowBuffer":{"ms":1,"ms":1}}"#, "duplicate field `ms`"),
        ] {
            let text = bad_request_text(options(text).unwrap_err());
            assert!(text.contains(part), "{text}");
        }
        let err = configure(r#"{"options":{}}"#).unwrap_err();
        assert_eq!(bad_request_text(err), "queue is required");
    }

    #[test]
    fn ttl_errors_have_reason() {
        for (value, expected) in [
            (r#""60""#, "ttl_not_integer"),
            ("5.0", "ttl_not_integer"),
            ("1e3", "ttl_not_integer"),
            ("-1.5", "ttl_not_integer"),
            ("true", "ttl_not_integer"),
            ("[]", "ttl_not_integer"),
            ("-1", "ttl_negative"),
            ("315360001", "ttl_too_large"),
            ("99999999999999999999999999999999", "ttl_too_large"),
        ] {
            match options(&format!(r#"{{"ttlSeconds":{value}}}"#)).unwrap_err() {
                RequestError::BadRequest { reason, field, .. } => {
                    assert_eq!(reason, Some(expected), "{value}");
                    assert_eq!(field.as_deref(), Some("options.ttlSeconds"));
                }
                other => panic!("{other:?}"),
            }
        }
        let longest = options(r#"{"ttlSeconds":315360000}"#).unwrap();
        assert_eq!(longest.ttl_ms, Some(limits::TTL_MS_MAX));
    }
}

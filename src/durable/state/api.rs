//! Parses the operation lists of the KV, lock and timer routes.
//!
//! The protocol gives each invalid field its own `reason` and distinguishes `null` from an absent
//! field, so operations are read field by field instead of with serde derive.

use std::fmt::{self, Display};
use std::ops::RangeInclusive;

use serde::de::{Deserialize, Deserializer, Error, IgnoredAny, MapAccess, SeqAccess, Visitor};
use serde_json::value::RawValue;

use queen_api::json::NoString;
use queen_api::unknown::unknown_name;
use queen_api::{ApiError, ErrorKind, Request, excerpt};

const FIELDS_MAX: usize = 64;
/// Longer arrays are cut to this length, which exceeds every limit that is checked afterwards.
const ELEMENTS_MAX: usize = 2_048;
/// About 1,000 years, which keeps expiry times printable.
const TTL_S_MAX: i64 = 31_536_000_000;

/// A feature whose routes share error codes: KV, locks or timers.
#[derive(Clone, Copy)]
pub(crate) struct Family {
    /// The prefix of each `reason`.
    name: &'static str,
    /// The error `code` of a 400 response.
    bad_request: &'static str,
}

pub(crate) const KV: Family = Family { name: "kv", bad_request: "kv_bad_request" };
pub(crate) const LOCKS: Family = Family { name: "locks", bad_request: "locks_bad_request" };
pub(crate) const TIMERS: Family = Family { name: "timers", bad_request: "timers_bad_request" };

impl Family {
    pub(crate) fn error(
        self,
        status: u16,
        code: &'static str,
        reason: &str,
        message: impl Display,
    ) -> ApiError {
        let reason = format!("{}_{reason}", self.name).into();
        ApiError::new(
            ErrorKind::Operation(Box::new(queen_api::OperationError { status, code, reason })),
            message.to_string(),
        )
    }

    pub(crate) fn invalid(self, reason: &str, message: impl Display) -> ApiError {
        self.error(400, self.bad_request, reason, message)
    }

    pub(crate) fn too_large(self, reason: &str, field: &str, max_bytes: usize) -> ApiError {
        self.error(
            413,
            "payload_too_large",
            reason,
            format_args!("{field} must be at most {max_bytes} bytes"),
        )
    }

    pub(crate) fn param(self, request: &Request<'_>, name: &str) -> Result<String, ApiError> {
        request
            .param(name)
            .map(String::from)
            .map_err(|err| self.invalid("bad_request", err.message))
    }

    pub(crate) fn body<'a>(self, request: &Request<'a>) -> Result<&'a RawValue, ApiError> {
        request.json().map_err(|err| self.invalid("bad_body", err.message))
    }

    /// Reads a body of the form `{"operations": [...]}` or `[...]`.
    pub(crate) fn batch<'a>(
        self,
        request: &Request<'a>,
        max: usize,
    ) -> Result<Vec<Operation<'a>>, ApiError> {
        let mut body = self.body(request)?;
        if body.get().starts_with('{') {
            let object = self.object(body.get(), String::new())?;
            if let Some(operations) = object.raw("operations") {
                object.reject_unknown(&["operations"])?;
                body = operations;
            }
        }
        self.operations(body, "operations", max)
    }

    pub(crate) fn operations<'a>(
        self,
        array: &'a RawValue,
        field: &str,
        max: usize,
    ) -> Result<Vec<Operation<'a>>, ApiError> {
        let Ok(Container::Array(elements)) = serde_json::from_str(array.get()) else {
            return Err(self.invalid("bad_body", format_args!("{field} must be an array")));
        };
        if elements.len() > max {
            return Err(self.invalid(
                "too_many_ops",
                format_args!("{field} has more than {max} entries; split the request"),
            ));
        }
        let elements = elements.into_iter().enumerate();
        elements.map(|(index, raw)| self.object(raw.get(), format!("{field}[{index}]."))).collect()
    }

    /// Reads one object. `path` precedes its field names in error messages.
    pub(crate) fn object(self, json: &str, path: String) -> Result<Operation<'_>, ApiError> {
        let Ok(Container::Object(fields)) = serde_json::from_str(json) else {
            let subject = path.strip_suffix('.').unwrap_or("the body");
            let message = format!(
                "{subject} must be an object with at most {FIELDS_MAX} fields, none repeated"
            );
            return Err(self.invalid("bad_body", message));
        };
        Ok(Operation { family: self, path, fields })
    }
}

/// A JSON object whose fields are not yet validated. The `reason` argument of its methods is
/// reported to the client if the field is invalid.
pub(crate) struct Operation<'a> {
    family: Family,
    path: String,
    fields: Vec<(String, &'a RawValue)>,
}

impl<'a> Operation<'a> {
    pub(crate) fn path(&self, field: &str) -> String {
        format!("{}{field}", self.path)
    }

    pub(crate) fn invalid(&self, field: &str, reason: &str, problem: impl Display) -> ApiError {
        self.family.invalid(reason, format_args!("{}{field} {problem}", self.path))
    }

    /// Returns a field, even if it is `null`.
    pub(crate) fn raw(&self, field: &str) -> Option<&'a RawValue> {
        self.fields.iter().find(|(name, _)| name == field).map(|(_, raw)| *raw)
    }

    /// Returns a field's JSON text, unless the field is absent or `null`.
    pub(crate) fn non_null(&self, field: &str) -> Option<&'a str> {
        self.raw(field).map(RawValue::get).filter(|json| *json != "null")
    }

    /// Converts a field's JSON text, unless the field is absent or `null`.
    pub(crate) fn convert<T>(
        &self,
        field: &str,
        reason: &str,
        expected: impl Display,
        convert: impl FnOnce(&'a str) -> Option<T>,
    ) -> Result<Option<T>, ApiError> {
        let json = self.non_null(field);
        let invalid = || self.invalid(field, reason, format_args!("must be {expected}"));
        json.map(|json| convert(json).ok_or_else(invalid)).transpose()
    }

    pub(crate) fn text(&self, field: &str, reason: &str) -> Result<Option<String>, ApiError> {
        self.convert(field, reason, "a string", |json| serde_json::from_str(json).ok())
    }

    pub(crate) fn required_text(&self, field: &str, reason: &str) -> Result<String, ApiError> {
        let text = self.text(field, reason)?.filter(|text| !text.is_empty());
        text.ok_or_else(|| self.invalid(field, reason, "must be a non-empty string"))
    }

    pub(crate) fn texts(&self, field: &str) -> Result<Vec<String>, ApiError> {
        let texts = self.convert(field, "bad_request", "an array of strings", |json| {
            match serde_json::from_str(json).ok()? {
                Container::Array(elements) => {
                    elements.iter().map(|raw| serde_json::from_str(raw.get()).ok()).collect()
                }
                Container::Object(_) => None,
            }
        })?;
        texts.ok_or_else(|| self.invalid(field, "bad_request", "is required"))
    }

    pub(crate) fn flag(&self, field: &str) -> Result<bool, ApiError> {
        Ok(self.convert(field, "bad_request", "true or false", |json| json.parse().ok())?
            == Some(true))
    }

    /// Accepts any notation of a whole number, such as `60.0`.
    pub(crate) fn integer(
        &self,
        field: &str,
        reason: &str,
        range: RangeInclusive<i64>,
    ) -> Result<Option<i64>, ApiError> {
        let expected = format_args!("an integer from {} to {}", range.start(), range.end());
        self.convert(field, reason, expected, |json| {
            let whole = || json.parse::<f64>().ok().filter(|number| number.fract() == 0.0);
            json.parse()
                .ok()
                .or_else(|| Some(whole()? as i64))
                .filter(|number| range.contains(number))
        })
    }

    /// Reads `ttlSeconds`, in microseconds.
    pub(crate) fn ttl_us(&self) -> Result<Option<i64>, ApiError> {
        let ttl_s = self.integer("ttlSeconds", "bad_ttl", 1..=i64::MAX)?;
        Ok(ttl_s.map(|ttl_s| ttl_s.min(TTL_S_MAX) * 1_000_000))
    }

    pub(crate) fn reject_null(&self, field: &str, reason: &str) -> Result<(), ApiError> {
        match self.raw(field).map(RawValue::get) {
            Some("null") => Err(self.invalid(field, reason, "must not be null; set it or omit it")),
            _ => Ok(()),
        }
    }

    pub(crate) fn reject_fields(
        &self,
        reason: &str,
        is_forbidden: impl Fn(&str) -> bool,
    ) -> Result<(), ApiError> {
        match self.fields.iter().find(|(name, _)| is_forbidden(name)) {
            Some((name, _)) => {
                Err(self.invalid(&excerpt(name), reason, "is not allowed here; remove it"))
            }
            None => Ok(()),
        }
    }

    pub(crate) fn reject_unknown(&self, known: &[&str]) -> Result<(), ApiError> {
        self.reject_unknown_unless_null(known, &[])
    }

    /// Like [`Self::reject_unknown`], but also accepts the fields in `others` if they are `null`.
    pub(crate) fn reject_unknown_unless_null(
        &self,
        known: &[&str],
        others: &[&str],
    ) -> Result<(), ApiError> {
        let is_accepted = |name: &str, raw: &RawValue| {
            known.contains(&name) || (raw.get() == "null" && others.contains(&name))
        };
        let Some((name, _)) = self.fields.iter().find(|(name, raw)| !is_accepted(name, raw)) else {
            return Ok(());
        };
        let subject = self.path.strip_suffix('.').unwrap_or("the body");
        Err(self.family.invalid(
            "unknown_field",
            format_args!("{subject} has an {}", unknown_name("field", name, known)),
        ))
    }

    pub(crate) fn reject_tenant(&self) -> Result<(), ApiError> {
        self.reject_fields("tenant_not_an_input", |name| {
            matches!(name, "tenant" | "tenantId" | "_tenant")
        })
    }
}

/// The page size for a client's `limit`.
pub(crate) fn page_limit(limit: Option<i64>) -> usize {
    limit.unwrap_or(100).clamp(1, 1_000) as usize
}

/// One level of a JSON array or object, read in bounded memory.
enum Container<'a> {
    Array(Vec<&'a RawValue>),
    Object(Vec<(String, &'a RawValue)>),
}

impl<'a> Deserialize<'a> for Container<'a> {
    fn deserialize<D: Deserializer<'a>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_any(NoString(ContainerVisitor))
    }
}

struct ContainerVisitor;

impl<'a> Visitor<'a> for ContainerVisitor {
    type Value = Container<'a>;

    fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("an array or an object")
    }

    fn visit_seq<A: SeqAccess<'a>>(self, mut seq: A) -> Result<Container<'a>, A::Error> {
        let mut elements = Vec::new();
        while elements.len() < ELEMENTS_MAX
            && let Some(element) = seq.next_element()?
        {
            elements.push(element);
        }
        while seq.next_element::<IgnoredAny>()?.is_some() {}
        Ok(Container::Array(elements))
    }

    fn visit_map<A: MapAccess<'a>>(self, mut map: A) -> Result<Container<'a>, A::Error> {
        let mut fields = Vec::with_capacity(8);
        while let Some((name, value)) = map.next_entry::<String, _>()? {
            if fields.len() == FIELDS_MAX || fields.iter().any(|(other, _)| *other == name) {
                return Err(A::Error::custom("too many or repeated fields"));
            }
            fields.push((name, value));
        }
        Ok(Container::Object(fields))
    }
}

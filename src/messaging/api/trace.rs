//! Copies the headers of W3C Trace Context from an HTTP request to its call, by the rule with which
//! the libraries pass them from a handler to its calls.

use std::fmt;

use serde::de::{Deserializer, IgnoredAny, MapAccess, Visitor};
use serde_json::json;
use serde_json::value::RawValue;

use queen_http::Head;

pub(super) const PARENT: &str = "traceparent";
const STATE: &str = "tracestate";

const VALUE_BYTES_MAX: usize = 512;

/// Returns the `headers` of a request's body with the trace context of its head, or `None` if there
/// is nothing to add.
#[inline(never)]
pub(super) fn add_context(head: &Head<'_>, headers: Option<&RawValue>) -> Option<Box<RawValue>> {
    let mut parents = head.fields(PARENT);
    let parent = valid(parents.next()?).filter(|_| parents.next().is_none())?;
    let names = match headers {
        Some(headers) => headers.deserialize_map(Names::default()).ok()?,
        None => Names::default(),
    };
    // A call with its own parent may belong to another trace, so it gets no state.
    if names.has_parent {
        return None;
    }
    let mut text = format!("{{\"{PARENT}\":{}", json!(parent));
    // The state is a list, which may be split over several lines.
    let state = Vec::from_iter(head.fields(STATE)).join(&b',');
    if let Some(state) = valid(&state).filter(|_| !names.has_state) {
        text += &format!(",\"{STATE}\":{}", json!(state));
    }
    match headers.filter(|_| names.has_any) {
        Some(headers) => text.extend([",", &headers.get()[1..]]),
        None => text.push('}'),
    }
    RawValue::from_string(text).ok()
}

fn valid(value: &[u8]) -> Option<&str> {
    let is_valid = (1..=VALUE_BYTES_MAX).contains(&value.len())
        && value.iter().all(|byte| matches!(byte, b' '..=b'~'));
    str::from_utf8(value).ok().filter(|_| is_valid)
}

/// The names that a JSON object has.
#[derive(Default)]
struct Names {
    has_any: bool,
    has_parent: bool,
    has_state: bool,
}

impl<'a> Visitor<'a> for Names {
    type Value = Names;

    fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("an object")
    }

    fn visit_map<A: MapAccess<'a>>(mut self, mut map: A) -> Result<Names, A::Error> {
        while let Some((name, IgnoredAny)) = map.next_entry::<String, _>()? {
            self.has_any = true;
            self.has_parent |= name.eq_ignore_ascii_case(PARENT);
            self.has_state |= name.eq_ignore_ascii_case(STATE);
        }
        Ok(self)
    }
}

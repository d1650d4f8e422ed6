//! JSON text that is passed on without being decoded.
//!
//! [`RawJson`] uses the hook in `serde_json` that `RawValue` uses: a struct with the name
//! [`RESERVED_KEY`]. `RawValue` itself scans its text twice, which costs a small push 9% more
//! instructions. It also cannot hold that key, which version 0.3.0 stored.

use std::fmt;

use bytes::Bytes;
use memchr::{memchr2, memmem};
use schemars::JsonSchema;
use serde::de::{Deserialize, Deserializer, Error, IgnoredAny, MapAccess, Visitor};
use serde::ser::{Serialize, SerializeStruct, Serializer};
use serde_json::value::RawValue;

/// `serde_json` reads an object whose first key is this as something else, so such input is rejected.
pub const RESERVED_KEY: &str = "$serde_json::private::RawValue";

/// A JSON value as text. It is serialized verbatim, or as `null` if it is not valid JSON, which takes
/// a row edited by hand.
#[derive(Clone, Copy, JsonSchema)]
#[schemars(inline, with = "serde_json::Value", bound = "", description = "")]
pub struct RawJson<T = Bytes>(pub T);

impl<T: AsRef<[u8]>> Serialize for RawJson<T> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let json = str::from_utf8(self.0.as_ref().trim_ascii()).ok();
        let json = json.filter(|json| serde_json::from_str::<IgnoredAny>(json).is_ok());
        let mut raw = serializer.serialize_struct(RESERVED_KEY, 1)?;
        raw.serialize_field(RESERVED_KEY, json.unwrap_or("null"))?;
        raw.end()
    }
}

/// Accepts the same input as `RawValue`.
impl<'de: 'a, 'a> Deserialize<'de> for RawJson<&'a str> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let json = deserializer.deserialize_newtype_struct(RESERVED_KEY, RawText)?;
        if may_have_reserved_key(json.as_bytes()) {
            serde_json::from_str::<&RawValue>(json).map_err(Error::custom)?;
        }
        Ok(RawJson(json))
    }
}

/// The key's characters can only be escaped as `\u0020` to `\u007f`.
fn may_have_reserved_key(json: &[u8]) -> bool {
    let is_ascii_escape = |at: usize| matches!(json.get(at + 4), Some(b'2'..=b'7'));
    memchr2(b'$', b'\\', json).is_some()
        && (memmem::find(json, b"$serde_json").is_some()
            || memmem::find_iter(json, b"\\u00").any(is_ascii_escape))
}

struct RawText;

impl<'de> Visitor<'de> for RawText {
    type Value = &'de str;

    fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("any JSON value")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<&'de str, A::Error> {
        map.next_key::<IgnoredAny>()?;
        map.next_value()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reads_exactly_what_raw_value_reads() {
        let escaped = RESERVED_KEY.replace('$', r"\u0024");
        for json in [
            r#" {"a": [1.0, "$\"\u00e9"]} "#.to_owned(),
            "{".to_owned(),
            format!(r#"[{{"{RESERVED_KEY}":"1"}}]"#),
            format!(r#"{{"{escaped}":"1"}}"#),
            format!(r#"{{"a":"{escaped}","{RESERVED_KEY}":"1"}}"#),
        ] {
            let expected = serde_json::from_str(&json).map(RawValue::get).ok();
            assert_eq!(
                serde_json::from_str(&json).map(|RawJson(text)| text).ok(),
                expected,
                "{json}"
            );
        }
    }

    #[test]
    fn writes_valid_json_verbatim() {
        let reserved = format!(r#"{{"{RESERVED_KEY}": 1.0}}"#);
        let written = serde_json::to_string(&[RawJson(&*reserved), RawJson("{")]).unwrap();
        assert_eq!(written, format!("[{reserved},null]"));
    }
}

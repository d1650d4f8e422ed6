//! Deserializes serde-derived request types, with stricter rules than `serde_json` applies.
//!
//! A derived struct also accepts a JSON array of its fields, so `[true]` would be a valid body for
//! `{"enabled": bool}`. `Strict` disables that at every nesting level, and rejects unknown
//! fields. It also limits the length of arrays, because a parsed element can be much larger than
//! its text.

use std::fmt;
use std::marker::PhantomData;

use serde::de::value::StrDeserializer;
use serde::de::{Deserialize, DeserializeSeed, Deserializer, Error, MapAccess, SeqAccess, Visitor};

use super::excerpt;
use super::json::{NoString, Text, describe};
use super::nesting::is_deeper_than;
use super::unknown::unknown_name;
use queen_types::limits::{BATCH_ITEMS_MAX, NESTING_MAX};

/// Extra nesting allowed for the request's own objects and arrays around a payload.
const ENVELOPE_LEVELS: usize = 4;

/// Parses `text`. The error message names `subject` and the path of the offending field.
pub fn parse<'a, T: Deserialize<'a>>(subject: &str, text: &'a str) -> Result<T, String> {
    parse_with(subject, text, |json| serde_path_to_error::deserialize(Strict(json)))
}

/// Like [`parse`], for a type that reads only some keys of an object. The caller checks the others.
pub fn parse_subset<'a, T: Deserialize<'a>>(subject: &str, text: &'a str) -> Result<T, String> {
    if !text.trim_start().starts_with('{') {
        return parse(subject, text);
    }
    parse_with(subject, text, |json| serde_path_to_error::deserialize(json))
}

type JsonDeserializer<'a> = serde_json::Deserializer<serde_json::de::StrRead<'a>>;

fn parse_with<'a, T>(
    subject: &str,
    text: &'a str,
    deserialize: impl FnOnce(
        &mut JsonDeserializer<'a>,
    ) -> Result<T, serde_path_to_error::Error<serde_json::Error>>,
) -> Result<T, String> {
    if is_deeper_than(text, NESTING_MAX + ENVELOPE_LEVELS) {
        return Err(format!("{subject} is nested deeper than {NESTING_MAX} levels"));
    }
    let invalid = |detail: String| format!("{subject} is not valid: {detail}");
    let mut deserializer = serde_json::Deserializer::from_str(text);
    let value = deserialize(&mut deserializer).map_err(|err| {
        let detail = describe(err.inner());
        // The path of a rejected key ends in "?".
        let path = err.path().to_string();
        let path = path.trim_end_matches(['?', '.']);
        if err.inner().is_data() && !path.is_empty() {
            invalid(format!("{}: {detail}", excerpt(path)))
        } else {
            invalid(detail)
        }
    })?;
    deserializer.end().map_err(|err| invalid(describe(&err)))?;
    Ok(value)
}

/// Applies the rules of [`parse`] to one value of a hand-written decoder.
pub fn next_value<'de, T: Deserialize<'de>, A: MapAccess<'de>>(map: &mut A) -> Result<T, A::Error> {
    map.next_value_seed(Strict(PhantomData))
}

/// Forwards to the wrapped deserializer, visitor or accessor, but reads structs only from objects.
struct Strict<T>(T);

macro_rules! forward_deserialize {
    ($wrap:path: $($method:ident($($arg:ident: $type:ty),*))*) => {$(
        fn $method<V: Visitor<'de>>(self, $($arg: $type,)* v: V) -> Result<V::Value, D::Error> {
            self.0.$method($($arg,)* $wrap(v))
        }
    )*};
}

macro_rules! reject_strings {
    ($wrap:path: $($method:ident)*) => {$(
        fn $method<V: Visitor<'de>>(self, v: V) -> Result<V::Value, D::Error> {
            self.0.deserialize_any(NoString($wrap(v)))
        }
    )*};
}

impl<'de, D: Deserializer<'de>> Deserializer<'de> for Strict<D> {
    type Error = D::Error;

    fn deserialize_struct<V: Visitor<'de>>(
        self,
        _name: &'static str,
        fields: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, D::Error> {
        self.0.deserialize_any(NoString(ObjectOnly { inner: visitor, fields }))
    }

    reject_strings! { Strict: deserialize_seq deserialize_map }

    reject_strings! { std::convert::identity:
        deserialize_bool deserialize_i8 deserialize_i16 deserialize_i32 deserialize_i64 deserialize_u8
        deserialize_u16 deserialize_u32 deserialize_u64 deserialize_f32 deserialize_f64 deserialize_unit
    }

    forward_deserialize! { Strict:
        deserialize_option() deserialize_tuple(len: usize)
        deserialize_newtype_struct(name: &'static str)
        deserialize_tuple_struct(name: &'static str, len: usize)
    }

    // Scalars contain no structs. Structs inside enums and untyped values are not checked.
    forward_deserialize! { std::convert::identity:
        deserialize_any() deserialize_char() deserialize_str() deserialize_string()
        deserialize_bytes() deserialize_byte_buf() deserialize_identifier() deserialize_ignored_any()
        deserialize_unit_struct(name: &'static str)
        deserialize_enum(name: &'static str, variants: &'static [&'static str])
    }
}

/// Wraps a struct's visitor or accessor, and keeps the Rust type name out of error messages.
struct ObjectOnly<T> {
    inner: T,
    fields: &'static [&'static str],
}

impl<'de, V: Visitor<'de>> Visitor<'de> for ObjectOnly<V> {
    type Value = V::Value;

    fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("an object")
    }

    fn visit_map<A: MapAccess<'de>>(self, map: A) -> Result<V::Value, A::Error> {
        self.inner.visit_map(ObjectOnly { inner: map, fields: self.fields })
    }
}

impl<'de, A: MapAccess<'de>> MapAccess<'de> for ObjectOnly<A> {
    type Error = A::Error;

    fn next_key_seed<S: DeserializeSeed<'de>>(
        &mut self,
        seed: S,
    ) -> Result<Option<S::Value>, A::Error> {
        let Some(key) = self.inner.next_key_seed(Text("a key"))? else {
            return Ok(None);
        };
        if !self.fields.contains(&&*key) {
            return Err(A::Error::custom(unknown_name("field", &key, self.fields)));
        }
        seed.deserialize(StrDeserializer::new(&key)).map(Some)
    }

    fn next_value_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<S::Value, A::Error> {
        self.inner.next_value_seed(Strict(seed))
    }
}

impl<'de, V: Visitor<'de>> Visitor<'de> for Strict<V> {
    type Value = V::Value;

    fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.expecting(formatter)
    }

    fn visit_none<E: Error>(self) -> Result<V::Value, E> {
        self.0.visit_none()
    }

    fn visit_some<D: Deserializer<'de>>(self, inner: D) -> Result<V::Value, D::Error> {
        self.0.visit_some(Strict(inner))
    }

    fn visit_newtype_struct<D: Deserializer<'de>>(self, inner: D) -> Result<V::Value, D::Error> {
        self.0.visit_newtype_struct(Strict(inner))
    }

    fn visit_seq<A: SeqAccess<'de>>(self, seq: A) -> Result<V::Value, A::Error> {
        self.0.visit_seq(LimitedArray { seq, count: 0 })
    }

    fn visit_map<A: MapAccess<'de>>(self, map: A) -> Result<V::Value, A::Error> {
        self.0.visit_map(Strict(map))
    }
}

/// Rejects an array with more than [`BATCH_ITEMS_MAX`] elements.
struct LimitedArray<A> {
    seq: A,
    count: usize,
}

impl<'de, A: SeqAccess<'de>> SeqAccess<'de> for LimitedArray<A> {
    type Error = A::Error;

    fn next_element_seed<S: DeserializeSeed<'de>>(
        &mut self,
        seed: S,
    ) -> Result<Option<S::Value>, A::Error> {
        let element = self.seq.next_element_seed(Strict(seed))?;
        self.count += usize::from(element.is_some());
        if self.count > BATCH_ITEMS_MAX {
            let text = format_args!("the array has more than {BATCH_ITEMS_MAX} items");
            return Err(A::Error::custom(text));
        }
        Ok(element)
    }
}

impl<'de, A: MapAccess<'de>> MapAccess<'de> for Strict<A> {
    type Error = A::Error;

    fn next_key_seed<S: DeserializeSeed<'de>>(
        &mut self,
        seed: S,
    ) -> Result<Option<S::Value>, A::Error> {
        self.0.next_key_seed(seed)
    }

    fn next_value_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<S::Value, A::Error> {
        self.0.next_value_seed(Strict(seed))
    }
}

impl<'de, S: DeserializeSeed<'de>> DeserializeSeed<'de> for Strict<S> {
    type Value = S::Value;

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<S::Value, D::Error> {
        self.0.deserialize(Strict(deserializer))
    }
}

#[cfg(test)]
mod tests {
    use serde_json::value::RawValue;

    use super::*;

    #[derive(Debug, serde::Deserialize)]
    struct Node {
        items: Option<Vec<Node>>,
        raw: Option<Box<RawValue>>,
    }

    #[test]
    fn preserves_raw_values() {
        let node: Node = parse("body", r#"{"items":[{"raw":[1e400 ]}]}"#).unwrap();
        assert_eq!(node.items.unwrap()[0].raw.as_ref().unwrap().get(), "[1e400 ]");
    }

    #[test]
    fn stops_reading_an_array_at_the_limit() {
        let items = format!("{{\"items\":[{{}}{}", ",{}".repeat(BATCH_ITEMS_MAX - 1));
        assert!(parse::<Node>("body", &format!("{items}]}}")).is_ok());
        let message = parse::<Node>("body", &format!("{items},{{}},not read")).unwrap_err();
        assert!(message.contains("items: the array has more than 10000 items"), "{message}");
    }

    #[test]
    fn rejects_invalid_bodies() {
        let deep = format!("{{\"raw\":{}{}}}", "[".repeat(200), "]".repeat(200));
        for (text, expected) in [
            ("[null,null]", "expected an object"),
            (r#"{"items":[{},[null,null]]}"#, "items[1]: invalid type"),
            (r#"{"raw":1,"raw":1}"#, "duplicate field `raw`"),
            ("{} x", "trailing characters"),
            (&deep, "nested deeper"),
        ] {
            let message = parse::<Node>("body", text).unwrap_err();
            assert!(message.contains(expected), "{text}: {message}");
        }
    }
}

//! Rejects unknown fields and parameters. Ignoring one would silently lose data or intent.

use std::fmt;

use serde::de::value::Error;
use serde::de::{Deserialize, Deserializer, Error as _, IgnoredAny, MapAccess, Visitor};

use super::excerpt;
use queen_types::closest_name;

/// Returns the error message for a `name` that is not in `known`. `noun` is, for example, "field".
#[cold]
pub fn unknown_name(noun: &str, name: &str, known: &[&str]) -> String {
    let has_payload = known.contains(&"payload");
    let advice = match (name, closest_name(name, known.iter().copied())) {
        ("data", _) if has_payload => "send the message as \"payload\"".to_owned(),
        ("headers", _) if has_payload => {
            "message headers are not supported; put them in the payload".to_owned()
        }
        _ if let Some(advice) = amqp_advice(name) => advice.to_owned(),
        ("where", _) => "filters are not supported".to_owned(),
        ("from" | "partitionBy" | "start", _) if noun == "option" => {
            "queues that are fed from other queues are not supported".to_owned()
        }
        (_, Some(closest)) => format!("did you mean {closest:?}?"),
        _ if known.is_empty() => "this route takes none".to_owned(),
        _ => format!("expected one of {}", known.join(", ")),
    };
    format!("unknown {noun} {:?} ({advice})", excerpt(name))
}

/// Names the option that replaces one of an AMQP broker.
pub fn amqp_advice(name: &str) -> Option<&'static str> {
    match name {
        "x-message-ttl" | "expiration" => Some("use ttlMs, on the queue or a message"),
        "x-expires" => Some("use queueExpiresMs, on the queue"),
        _ => None,
    }
}

/// Returns the first key of a JSON object that is not in `known`, or `None` for invalid JSON.
pub fn first_unknown_key(json: &str, known: &[&str]) -> Option<String> {
    serde_json::Deserializer::from_str(json).deserialize_map(KnownKeys(known)).ok()?
}

struct KnownKeys<'a>(&'a [&'a str]);

impl<'de> Visitor<'de> for KnownKeys<'_> {
    type Value = Option<String>;

    fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("an object")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<Self::Value, A::Error> {
        let mut unknown = None;
        while let Some((key, IgnoredAny)) = map.next_entry::<String, _>()? {
            if !self.0.contains(&&*key) {
                unknown.get_or_insert(key);
            }
        }
        Ok(unknown)
    }
}

/// The keys of a struct that derives `Deserialize`. Empty if it has a flattened field.
pub fn field_names<'de, T: Deserialize<'de>>() -> &'static [&'static str] {
    let mut names = FieldNames(&[]);
    let _ = T::deserialize(&mut names);
    names.0
}

/// Records the names that serde passes to `deserialize_struct`, and fails.
struct FieldNames(&'static [&'static str]);

impl<'de> Deserializer<'de> for &mut FieldNames {
    type Error = Error;

    fn deserialize_struct<V: Visitor<'de>>(
        self,
        _name: &'static str,
        fields: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Error> {
        self.0 = fields;
        self.deserialize_any(visitor)
    }

    fn deserialize_any<V: Visitor<'de>>(self, _visitor: V) -> Result<V::Value, Error> {
        Err(Error::custom("no input"))
    }

    serde::forward_to_deserialize_any! {
        bool i8 i16 i32 i64 u8 u16 u32 u64 f32 f64 char str string bytes byte_buf option unit
        unit_struct newtype_struct seq tuple tuple_struct map enum identifier ignored_any
    }
}

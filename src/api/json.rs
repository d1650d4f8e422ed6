//! Serde visitors for the hand-written request decoders of performance-critical routes.
//!
//! Compared with serde derive, they borrow optional strings, stop reading an array at its length
//! limit, and name the offending key without tracking a path.

use std::borrow::Cow;
use std::fmt;
use std::marker::PhantomData;
use std::str::FromStr;

use serde::de::{
    DeserializeSeed, Deserializer, Error, IgnoredAny, MapAccess, SeqAccess, Unexpected, Visitor,
};
use serde_json::value::RawValue;
use strum::VariantNames;

use super::raw_json::RESERVED_KEY;
use super::unknown::unknown_name;
use super::{BodyBytes, excerpt, reader};
use queen_types::RequestError;
use queen_types::limits::BATCH_ITEMS_MAX;

/// Error messages are truncated to this length because they can quote client input.
const ERROR_CHARS_MAX: usize = 200;

/// A JSON object with a fixed set of keys. Other keys are rejected.
pub trait Fields<'a>: Default {
    /// An enum of the keys. Error messages list them in its order.
    type Key: FromStr + VariantNames;

    /// Describes the object in error messages.
    const NAME: &'static str;
    /// Keys that clients may send, although they have no effect.
    const IGNORED: &'static [&'static str] = &[];

    /// Reads the value of `key`.
    fn read<A: MapAccess<'a>>(&mut self, key: Self::Key, map: &mut A) -> Result<(), A::Error>;

    /// The number of messages or acks in this object. [`Items`] limits their sum over an array.
    fn nested_items(&self) -> usize {
        0
    }
}

/// Like [`parse_body`], with the error type of the ephemeral routes.
pub fn parse_object<'a, F: Fields<'a>>(body: BodyBytes<'a>) -> Result<F, RequestError> {
    parse_body(body).map_err(RequestError::bad_request)
}

/// Parses a request body that consists of one object. The error is a message for the client.
pub fn parse_body<'a, F: Fields<'a>>(body: BodyBytes<'a>) -> Result<F, String> {
    let text = body.as_str()?;
    if let Some(fields) = reader::read(text, Object(PhantomData)) {
        return Ok(fields);
    }
    parse_with_serde(text)
}

/// Parses a body that its fast decoder does not handle. The error is a message for the client.
#[cold]
pub fn parse_with_serde<'a, F: Fields<'a>>(text: &'a str) -> Result<F, String> {
    let mut deserializer = serde_json::Deserializer::from_str(text);
    Object(PhantomData)
        .deserialize(&mut deserializer)
        .and_then(|fields| deserializer.end().map(|()| fields))
        .map_err(|error| format!("the body is not valid: {}", describe(&error)))
}

/// Formats an error, truncating long messages but keeping the line and column.
pub fn describe(error: &serde_json::Error) -> String {
    let text = error.to_string();
    if text.starts_with("unsupported nesting of RawValue") {
        return format!("the key {RESERVED_KEY:?} is reserved; rename it");
    }
    match text.char_indices().nth(ERROR_CHARS_MAX) {
        None => text,
        Some((end, _)) => {
            format!("{}... at line {} column {}", &text[..end], error.line(), error.column())
        }
    }
}

/// Stores a field's value, rejecting a duplicate key.
pub fn store<T, E: Error>(slot: &mut Option<T>, key: &str, value: T) -> Result<(), E> {
    if slot.is_some() {
        return Err(E::custom(format_args!("duplicate key {key:?}")));
    }
    *slot = Some(value);
    Ok(())
}

pub fn required<T>(slot: Option<T>, key: &str) -> Result<T, RequestError> {
    slot.ok_or_else(|| RequestError::bad_request(format!("{key} is required")))
}

/// Wraps a visitor that accepts no strings, so that its type error quotes only an excerpt. Use it
/// with `deserialize_any`. `serde_json` would quote the whole string, and escaping can make that
/// six times as long as the body.
pub struct NoString<V>(pub V);

macro_rules! forward_visit {
    ($($method:ident($($value:ident: $type:ty)?))*) => {$(
        fn $method<E: Error>(self, $($value: $type)?) -> Result<V::Value, E> {
            self.0.$method($($value)?)
        }
    )*};
}

impl<'a, V: Visitor<'a>> Visitor<'a> for NoString<V> {
    type Value = V::Value;

    fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.expecting(formatter)
    }

    fn visit_str<E: Error>(self, text: &str) -> Result<V::Value, E> {
        Err(E::invalid_type(Unexpected::Str(&excerpt(text)), &self))
    }

    fn visit_seq<A: SeqAccess<'a>>(self, array: A) -> Result<V::Value, A::Error> {
        self.0.visit_seq(array)
    }

    fn visit_map<A: MapAccess<'a>>(self, map: A) -> Result<V::Value, A::Error> {
        self.0.visit_map(map)
    }

    forward_visit! {
        visit_unit() visit_bool(value: bool) visit_i64(value: i64) visit_u64(value: u64)
        visit_f64(value: f64)
    }
}

/// Reads an object into `F`, rejecting unknown keys.
pub struct Object<F>(pub PhantomData<F>);

impl<'a, F: Fields<'a>> DeserializeSeed<'a> for Object<F> {
    type Value = F;

    fn deserialize<D: Deserializer<'a>>(self, deserializer: D) -> Result<F, D::Error> {
        deserializer.deserialize_any(NoString(self))
    }
}

impl<'a, F: Fields<'a>> Visitor<'a> for Object<F> {
    type Value = F;

    fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "an object as {}", F::NAME)
    }

    fn visit_map<A: MapAccess<'a>>(self, mut map: A) -> Result<F, A::Error> {
        let mut fields = F::default();
        while let Some(key) = map.next_key_seed(Key::<F>(PhantomData))? {
            match key {
                Some(key) => fields.read(key, &mut map)?,
                None => {
                    map.next_value::<IgnoredAny>()?;
                }
            }
        }
        Ok(fields)
    }
}

/// Reads a [`Fields::Key`], or `None` if the key is ignored.
struct Key<F>(PhantomData<F>);

impl<'a, F: Fields<'a>> DeserializeSeed<'a> for Key<F> {
    type Value = Option<F::Key>;

    fn deserialize<D: Deserializer<'a>>(self, deserializer: D) -> Result<Option<F::Key>, D::Error> {
        deserializer.deserialize_str(self)
    }
}

impl<'a, F: Fields<'a>> Visitor<'a> for Key<F> {
    type Value = Option<F::Key>;

    fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("a key")
    }

    fn visit_str<E: Error>(self, text: &str) -> Result<Option<F::Key>, E> {
        let key = text.parse().ok();
        if key.is_none() && !F::IGNORED.contains(&text) {
            return Err(E::custom(unknown_name("field", text, F::Key::VARIANTS)));
        }
        Ok(key)
    }
}

/// Reads a string, borrowing it unless it has escapes. Holds the JSON key, for error messages.
pub struct Text(pub &'static str);

impl<'a> DeserializeSeed<'a> for Text {
    type Value = Cow<'a, str>;

    fn deserialize<D: Deserializer<'a>>(self, deserializer: D) -> Result<Cow<'a, str>, D::Error> {
        deserializer.deserialize_str(self)
    }
}

impl<'a> Visitor<'a> for Text {
    type Value = Cow<'a, str>;

    fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "a string as {}", self.0)
    }

    fn visit_borrowed_str<E: Error>(self, text: &'a str) -> Result<Cow<'a, str>, E> {
        Ok(Cow::Borrowed(text))
    }

    fn visit_str<E: Error>(self, text: &str) -> Result<Cow<'a, str>, E> {
        Ok(Cow::Owned(text.to_owned()))
    }
}

/// Reads a string or null.
pub struct NullableText(pub &'static str);

impl<'a> DeserializeSeed<'a> for NullableText {
    type Value = Option<Cow<'a, str>>;

    fn deserialize<D: Deserializer<'a>>(self, deserializer: D) -> Result<Self::Value, D::Error> {
        deserializer.deserialize_option(self)
    }
}

impl<'a> Visitor<'a> for NullableText {
    type Value = Option<Cow<'a, str>>;

    fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "a string or null as {}", self.0)
    }

    fn visit_none<E: Error>(self) -> Result<Self::Value, E> {
        Ok(None)
    }

    fn visit_unit<E: Error>(self) -> Result<Self::Value, E> {
        Ok(None)
    }

    fn visit_some<D: Deserializer<'a>>(self, deserializer: D) -> Result<Self::Value, D::Error> {
        Text(self.0).deserialize(deserializer).map(Some)
    }
}

/// Reads null as `None`, and any other value with the wrapped seed.
pub struct Nullable<S>(pub S);

impl<'a, S: DeserializeSeed<'a>> DeserializeSeed<'a> for Nullable<S> {
    type Value = Option<S::Value>;

    fn deserialize<D: Deserializer<'a>>(self, deserializer: D) -> Result<Self::Value, D::Error> {
        deserializer.deserialize_option(self)
    }
}

impl<'a, S: DeserializeSeed<'a>> Visitor<'a> for Nullable<S> {
    type Value = Option<S::Value>;

    fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("a value or null")
    }

    fn visit_none<E: Error>(self) -> Result<Self::Value, E> {
        Ok(None)
    }

    fn visit_some<D: Deserializer<'a>>(self, deserializer: D) -> Result<Self::Value, D::Error> {
        self.0.deserialize(deserializer).map(Some)
    }
}

/// Like [`NullableText`], but replaces unpaired surrogates with U+FFFD. They appear when a client
/// truncates diagnostic text in UTF-16.
pub struct LossyText(pub &'static str);

impl<'a> DeserializeSeed<'a> for LossyText {
    type Value = Option<Cow<'a, str>>;

    fn deserialize<D: Deserializer<'a>>(self, deserializer: D) -> Result<Self::Value, D::Error> {
        // Reading the raw value checks the syntax, which reading bytes does not.
        let raw: Option<&RawValue> = serde::Deserialize::deserialize(deserializer)?;
        let key = self.0;
        raw.map(|raw| raw.deserialize_bytes(self).map(Cow::Owned))
            .transpose()
            .map_err(|_| D::Error::custom(format_args!("expected a string or null as {key}")))
    }
}

impl Visitor<'_> for LossyText {
    type Value = String;

    fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("a string")
    }

    /// The input is WTF-8, in which a surrogate is three invalid bytes starting with 0xED.
    fn visit_bytes<E: Error>(self, bytes: &[u8]) -> Result<String, E> {
        let replacement = |invalid: &[u8]| if invalid == [0xED] { "\u{fffd}" } else { "" };
        Ok(bytes
            .utf8_chunks()
            .flat_map(|chunk| [chunk.valid(), replacement(chunk.invalid())])
            .collect())
    }
}

/// Reads an array of at most `max` objects.
pub struct Items<F, T> {
    pub key: &'static str,
    pub max: usize,
    /// Converts each object. The error completes a message such as `acks[3] has no id`.
    pub finish: fn(F) -> Result<T, &'static str>,
}

impl<'a, F: Fields<'a>, T> DeserializeSeed<'a> for Items<F, T> {
    type Value = Vec<T>;

    fn deserialize<D: Deserializer<'a>>(self, deserializer: D) -> Result<Vec<T>, D::Error> {
        deserializer.deserialize_any(NoString(self))
    }
}

impl<'a, F: Fields<'a>, T> Visitor<'a> for Items<F, T> {
    type Value = Vec<T>;

    fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "an array as {}", self.key)
    }

    fn visit_seq<A: SeqAccess<'a>>(self, mut array: A) -> Result<Vec<T>, A::Error> {
        let mut items = Vec::new();
        let mut nested_items = 0;
        while let Some(fields) = array.next_element_seed(Object::<F>(PhantomData))? {
            if items.len() == self.max {
                let text = format_args!("{} has more than {} items", self.key, self.max);
                return Err(A::Error::custom(text));
            }
            nested_items += fields.nested_items();
            if nested_items > BATCH_ITEMS_MAX {
                return Err(A::Error::custom(format_args!(
                    "{} has more than {BATCH_ITEMS_MAX} messages and acks in total",
                    self.key
                )));
            }
            let item = (self.finish)(fields).map_err(|problem| {
                A::Error::custom(format_args!("{}[{}] {problem}", self.key, items.len()))
            })?;
            items.push(item);
        }
        Ok(items)
    }
}

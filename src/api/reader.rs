//! A deserializer for valid request bodies, which scans each [`JsonPayload`] once.
//!
//! `serde_json` takes twice the instructions of [`super::scan`] to skip an array of records, and does not
//! report its depth. [`Reader`] handles only punctuation, plain strings and payloads, and passes
//! other values to `serde_json`. Its errors are not final: the caller parses the text again with
//! `serde_json`, which decides whether to reject it, and with which message.

use serde::de::{DeserializeSeed, Deserializer, Error as _, MapAccess, SeqAccess, Visitor};
use serde_json::{Error, Result};

use super::Cursor;
use super::raw_json::JsonPayload;

/// Bounds the recursion of visitors. The deepest request, a transaction, has five levels.
const DEPTH_MAX: usize = 8;

/// Returns `None` if `text` must be parsed by `serde_json`.
pub(crate) fn read<'a, S: DeserializeSeed<'a>>(text: &'a str, seed: S) -> Option<S::Value> {
    let mut reader = Reader { json: Cursor::new(text), depth: 0, is_first_item: true };
    let value = seed.deserialize(&mut reader).ok()?;
    reader.json.peek().is_none().then_some(value)
}

struct Reader<'a> {
    json: Cursor<'a>,
    depth: usize,
    is_first_item: bool,
}

impl<'a> Reader<'a> {
    #[inline]
    fn take_token(&mut self, byte: u8) -> Result<()> {
        self.json.token(byte).ok_or_else(|| Error::custom("unexpected token"))
    }

    fn take_value(&mut self) -> Result<&'a str> {
        self.json.raw_value().ok_or_else(|| Error::custom("invalid or too deep"))
    }

    /// Whether an item follows before `close`. Consumes the comma between items.
    #[inline]
    fn has_item(&mut self, close: u8) -> Result<bool> {
        let is_first = std::mem::take(&mut self.is_first_item);
        let has_item = self.json.peek() != Some(close);
        if has_item && !is_first {
            self.take_token(b',')?;
        }
        Ok(has_item)
    }

    fn between<T>(
        &mut self,
        open: u8,
        close: u8,
        visit: impl FnOnce(&mut Self) -> Result<T>,
    ) -> Result<T> {
        self.take_token(open)?;
        if self.depth == DEPTH_MAX {
            return Err(Error::custom("too deep"));
        }
        self.depth += 1;
        self.is_first_item = true;
        let value = visit(self)?;
        self.is_first_item = false;
        self.depth -= 1;
        self.take_token(close)?;
        Ok(value)
    }
}

impl<'a> Deserializer<'a> for &mut Reader<'a> {
    type Error = Error;

    fn deserialize_any<V: Visitor<'a>>(self, visitor: V) -> Result<V::Value> {
        match self.json.peek() {
            Some(b'{') => self.between(b'{', b'}', |items| visitor.visit_map(items)),
            Some(b'[') => self.between(b'[', b']', |items| visitor.visit_seq(items)),
            _ => serde_json::Deserializer::from_str(self.take_value()?).deserialize_any(visitor),
        }
    }

    fn deserialize_str<V: Visitor<'a>>(self, visitor: V) -> Result<V::Value> {
        match self.json.plain_string() {
            Some(text) => visitor.visit_borrowed_str(text),
            None => serde_json::Deserializer::from_str(self.take_value()?).deserialize_str(visitor),
        }
    }

    fn deserialize_option<V: Visitor<'a>>(self, visitor: V) -> Result<V::Value> {
        if self.json.peek() == Some(b'n') {
            self.take_value()?;
            return visitor.visit_none();
        }
        visitor.visit_some(self)
    }

    fn deserialize_newtype_struct<V: Visitor<'a>>(
        self,
        name: &'static str,
        visitor: V,
    ) -> Result<V::Value> {
        if name == JsonPayload::NAME {
            let json = self.json.payload().ok_or_else(|| Error::custom("invalid or too deep"))?;
            return visitor.visit_borrowed_str(json);
        }
        let json = self.take_value()?;
        serde_json::Deserializer::from_str(json).deserialize_newtype_struct(name, visitor)
    }

    serde::forward_to_deserialize_any! {
        <V: Visitor<'a>>
        bool i8 i16 i32 i64 u8 u16 u32 u64 f32 f64 char string bytes byte_buf unit unit_struct seq
        tuple tuple_struct map struct enum identifier ignored_any
    }
}

impl<'a> SeqAccess<'a> for Reader<'a> {
    type Error = Error;

    fn next_element_seed<S: DeserializeSeed<'a>>(&mut self, seed: S) -> Result<Option<S::Value>> {
        self.has_item(b']')?.then(|| seed.deserialize(self)).transpose()
    }
}

impl<'a> MapAccess<'a> for Reader<'a> {
    type Error = Error;

    fn next_key_seed<S: DeserializeSeed<'a>>(&mut self, seed: S) -> Result<Option<S::Value>> {
        if !self.has_item(b'}')? {
            return Ok(None);
        }
        let key = self.json.plain_string().ok_or_else(|| Error::custom("not a plain key"))?;
        seed.deserialize(serde::de::value::BorrowedStrDeserializer::new(key)).map(Some)
    }

    fn next_value_seed<S: DeserializeSeed<'a>>(&mut self, seed: S) -> Result<S::Value> {
        self.take_token(b':')?;
        seed.deserialize(self)
    }
}

#[cfg(test)]
mod tests {
    use std::marker::PhantomData;

    use serde::de::IgnoredAny;
    use serde_json::Value;

    use super::*;

    const SAMPLE: &str = r#" {"a": [0, -1.5e+3, 20E2, true, false, null, {}, [ ]],
        "a longer key" : {"b":"é\u00e9\"\\\/\b\f\n\r\t and more"},"":"x"} "#;

    /// Every prefix of the sample, and every insertion, replacement and removal of a character.
    fn edits() -> impl Iterator<Item = String> {
        SAMPLE.char_indices().flat_map(|(at, old)| {
            let (before, after) = (&SAMPLE[..at], &SAMPLE[at + old.len_utf8()..]);
            ('\0'..='\u{a2}')
                .flat_map(move |new| {
                    [format!("{before}{new}{after}"), format!("{before}{new}{old}{after}")]
                })
                .chain([before.to_owned(), format!("{before}{after}")])
        })
    }

    #[test]
    fn scans_exactly_the_valid_payloads() {
        for text in edits() {
            let expected = serde_json::from_str::<IgnoredAny>(&text).ok().map(|_| text.trim());
            let payload = read(&text, PhantomData::<JsonPayload<'_>>);
            assert_eq!(payload.map(|payload| payload.text), expected, "{text}");
        }
    }

    #[test]
    fn decodes_like_serde_json() {
        assert!(read(SAMPLE, PhantomData::<Value>).is_some());
        for text in edits() {
            if let Some(value) = read(&text, PhantomData::<Value>) {
                assert_eq!(Some(value), serde_json::from_str(&text).ok(), "{text}");
            }
        }
    }

    #[test]
    fn recursion_is_bounded() {
        for text in ["[".repeat(1_000_000), r#"{"a":"#.repeat(1_000_000)] {
            assert!(read(&text, PhantomData::<IgnoredAny>).is_none());
            assert!(read(&text, PhantomData::<JsonPayload<'_>>).is_none());
        }
    }
}

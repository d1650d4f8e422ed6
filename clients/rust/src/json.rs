//! Converts payloads to and from JSON, and rejects numbers that `serde_json` would change.

use std::io;

use serde::de::DeserializeOwned;
use serde::ser::{self, Serialize};
use serde_json::ser::{Formatter, Serializer};

use crate::Error;

/// Every shorter integer fits in 64 bits.
const LONG_INTEGER_DIGITS: usize = 19;

pub(crate) fn encode(value: impl Serialize) -> Result<Vec<u8>, Error> {
    let mut json = Vec::with_capacity(512);
    let mut has_null = false;
    let mut serializer = Serializer::with_formatter(&mut json, NullDetector(&mut has_null));
    value.serialize(&mut serializer).map_err(Error::invalid)?;
    // serde_json writes NaN and infinity as `null`.
    if has_null {
        value.serialize(FiniteCheck).map_err(Error::invalid)?;
    }
    Ok(json)
}

pub(crate) fn decode<T: DeserializeOwned>(json: &str) -> Result<T, Error> {
    if find_rounded_integer(json).is_some() {
        return Err(Error::invalid("an integer exceeds 64 bits; send it as a string"));
    }
    serde_json::from_str(json).map_err(Error::invalid)
}

/// Finds an integer that `serde_json` would read as a different `f64`.
fn find_rounded_integer(json: &str) -> Option<&str> {
    let is_in_long_run = |index| {
        let (before, after) = json.as_bytes().split_at(index);
        let digits_before = before.iter().rev().take_while(|byte| byte.is_ascii_digit()).count();
        let digits_after = after.iter().take_while(|byte| byte.is_ascii_digit()).count();
        digits_before + digits_after >= LONG_INTEGER_DIGITS
    };
    let mut samples = (0..json.len()).step_by(LONG_INTEGER_DIGITS);
    samples.find(|&index| json.as_bytes()[index].is_ascii_digit() && is_in_long_run(index))?;
    let mut is_quoted = false;
    let mut is_escaped = false;
    let mut numbers = json.split(|character: char| {
        is_quoted ^= character == '"' && !is_escaped;
        is_escaped = character == '\\' && !is_escaped;
        is_quoted || !matches!(character, '0'..='9' | '-' | '+' | '.' | 'e' | 'E')
    });
    numbers.find(|text| {
        text.len() >= LONG_INTEGER_DIGITS
            && !text.contains(['.', 'e', 'E'])
            && text.parse::<i64>().is_err()
            && text.parse::<u64>().is_err()
            && text.parse().is_ok_and(|float: f64| float.to_string() != *text)
    })
}

struct NullDetector<'a>(&'a mut bool);

impl Formatter for NullDetector<'_> {
    fn write_null<W: ?Sized + io::Write>(&mut self, writer: &mut W) -> io::Result<()> {
        *self.0 = true;
        writer.write_all(b"null")
    }
}

/// A serializer that writes nothing, and fails on NaN and infinity.
struct FiniteCheck;

type Checked<T = ()> = serde_json::Result<T>;

/// Implements methods that return `$result`.
macro_rules! accept {
    ($output:ty = $result:expr; $($method:ident($($argument:ty),*))*) => {
        $(fn $method(self $(, _: $argument)*) -> Checked<$output> { Ok($result) })*
    };
}

/// Implements methods whose last argument is a value to check.
macro_rules! check {
    ($receiver:ty; $($method:ident($($argument:ty),*))*) => {
        $(fn $method<T: ?Sized + Serialize>(self: $receiver, $(_: $argument,)* value: &T) -> Checked {
            value.serialize(FiniteCheck)
        })*
    };
}

macro_rules! compound {
    ($($name:ident { $($methods:tt)* })*) => {
        $(impl ser::$name for FiniteCheck {
            type Ok = ();
            type Error = serde_json::Error;
            check! { &mut Self; $($methods)* }
            accept! { () = (); end() }
        })*
    };
}

compound! {
    SerializeSeq { serialize_element() }
    SerializeTuple { serialize_element() }
    SerializeTupleStruct { serialize_field() }
    SerializeTupleVariant { serialize_field() }
    SerializeMap { serialize_key() serialize_value() }
    SerializeStruct { serialize_field(&str) }
    SerializeStructVariant { serialize_field(&str) }
}

impl ser::Serializer for FiniteCheck {
    type Ok = ();
    type Error = serde_json::Error;
    type SerializeSeq = Self;
    type SerializeTuple = Self;
    type SerializeTupleStruct = Self;
    type SerializeTupleVariant = Self;
    type SerializeMap = Self;
    type SerializeStruct = Self;
    type SerializeStructVariant = Self;

    accept! { () = ();
        serialize_i8(i8) serialize_i16(i16) serialize_i32(i32) serialize_i64(i64)
        serialize_u8(u8) serialize_u16(u16) serialize_u32(u32) serialize_u64(u64)
        serialize_i128(i128) serialize_u128(u128) serialize_bool(bool) serialize_char(char)
        serialize_str(&str) serialize_bytes(&[u8]) serialize_none() serialize_unit()
        serialize_unit_struct(&str) serialize_unit_variant(&str, u32, &str)
    }
    accept! { Self = FiniteCheck;
        serialize_seq(Option<usize>) serialize_map(Option<usize>) serialize_tuple(usize)
        serialize_tuple_struct(&str, usize) serialize_tuple_variant(&str, u32, &str, usize)
        serialize_struct(&str, usize) serialize_struct_variant(&str, u32, &str, usize)
    }
    check! { Self;
        serialize_some() serialize_newtype_struct(&str) serialize_newtype_variant(&str, u32, &str)
    }

    fn serialize_f32(self, value: f32) -> Checked {
        self.serialize_f64(value.into())
    }

    fn serialize_f64(self, value: f64) -> Checked {
        if !value.is_finite() {
            return Err(ser::Error::custom(format!("JSON cannot represent {value}")));
        }
        Ok(())
    }
}

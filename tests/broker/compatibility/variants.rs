//! Builds a value for every combination of the enum variants in a type. The variants come from its
//! `Deserialize` implementation, so a new one needs no change here.

use serde::de::value::{Error, StrDeserializer};
use serde::de::{
    DeserializeOwned, DeserializeSeed, Deserializer, EnumAccess, SeqAccess, VariantAccess, Visitor,
};

/// The value of every `u32`. Each integer type has its own value, so a change of type is visible.
pub(super) const U32: u32 = 4;

type Names = &'static [&'static str];

pub(super) struct Sample<T> {
    pub(super) value: T,
    /// The names of its variants, such as `Home.Topic.Close`.
    pub(super) variants: String,
    /// The names of its fields, which reveal a swap of two with the same type.
    pub(super) fields: String,
}

pub(super) fn samples<T: DeserializeOwned>() -> Vec<Sample<T>> {
    let mut samples = Vec::new();
    let mut pending = vec![Vec::new()];
    while let Some(variants) = pending.pop() {
        let mut builder = Builder { variants, ..Builder::default() };
        let value = T::deserialize(&mut builder).unwrap();
        let (variants, fields) = (builder.variants.join("."), builder.fields.join(" "));
        samples.push(Sample { value, variants, fields });
        pending.extend(builder.alternatives);
    }
    samples
}

/// Builds one value, in which every option is `Some` and every sequence has one element.
#[derive(Default)]
struct Builder {
    /// The variant of each enum, in the order of the encoding. Later enums get their first variant.
    variants: Vec<&'static str>,
    enums_seen: usize,
    /// The `variants` that lead to the other variants of those later enums.
    alternatives: Vec<Vec<&'static str>>,
    fields: Vec<&'static str>,
}

macro_rules! constants {
    ($($method:ident => $visit:ident($value:expr),)*) => {$(
        fn $method<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
            visitor.$visit($value)
        }
    )*};
}

impl<'de> Deserializer<'de> for &mut Builder {
    type Error = Error;

    constants! {
        deserialize_bool => visit_bool(true),
        deserialize_u8 => visit_u8(255),
        deserialize_u16 => visit_u16(300),
        deserialize_u32 => visit_u32(U32),
        deserialize_u64 => visit_u64(8),
        deserialize_u128 => visit_u128(16),
        deserialize_i64 => visit_i64(-8),
        deserialize_any => visit_str("text"),
    }

    serde::forward_to_deserialize_any! {
        i8 i16 i32 f32 f64 char str string bytes byte_buf unit unit_struct map identifier ignored_any
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_some(self)
    }

    fn deserialize_seq<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        self.deserialize_tuple(1, visitor)
    }

    fn deserialize_tuple<V: Visitor<'de>>(
        self,
        count: usize,
        visitor: V,
    ) -> Result<V::Value, Error> {
        visitor.visit_seq(Elements { builder: self, count })
    }

    fn deserialize_newtype_struct<V: Visitor<'de>>(
        self,
        _: &str,
        visitor: V,
    ) -> Result<V::Value, Error> {
        visitor.visit_newtype_struct(self)
    }

    fn deserialize_tuple_struct<V: Visitor<'de>>(
        self,
        _: &str,
        count: usize,
        visitor: V,
    ) -> Result<V::Value, Error> {
        self.deserialize_tuple(count, visitor)
    }

    fn deserialize_struct<V: Visitor<'de>>(
        self,
        _: &str,
        fields: Names,
        visitor: V,
    ) -> Result<V::Value, Error> {
        self.struct_variant(fields, visitor)
    }

    fn deserialize_enum<V: Visitor<'de>>(
        self,
        _: &str,
        variants: Names,
        visitor: V,
    ) -> Result<V::Value, Error> {
        if self.enums_seen == self.variants.len() {
            for &other in &variants[1..] {
                self.alternatives.push([&self.variants[..], &[other]].concat());
            }
            self.variants.push(variants[0]);
        }
        visitor.visit_enum(self)
    }
}

impl<'de> EnumAccess<'de> for &mut Builder {
    type Error = Error;
    type Variant = Self;

    fn variant_seed<S: DeserializeSeed<'de>>(self, seed: S) -> Result<(S::Value, Self), Error> {
        let name = StrDeserializer::<Error>::new(self.variants[self.enums_seen]);
        self.enums_seen += 1;
        Ok((seed.deserialize(name)?, self))
    }
}

impl<'de> VariantAccess<'de> for &mut Builder {
    type Error = Error;

    fn unit_variant(self) -> Result<(), Error> {
        Ok(())
    }

    fn newtype_variant_seed<S: DeserializeSeed<'de>>(self, seed: S) -> Result<S::Value, Error> {
        seed.deserialize(self)
    }

    fn tuple_variant<V: Visitor<'de>>(self, count: usize, visitor: V) -> Result<V::Value, Error> {
        self.deserialize_tuple(count, visitor)
    }

    fn struct_variant<V: Visitor<'de>>(self, fields: Names, visitor: V) -> Result<V::Value, Error> {
        self.fields.extend(fields);
        self.deserialize_tuple(fields.len(), visitor)
    }
}

struct Elements<'a> {
    builder: &'a mut Builder,
    count: usize,
}

impl<'de> SeqAccess<'de> for Elements<'_> {
    type Error = Error;

    fn next_element_seed<S: DeserializeSeed<'de>>(
        &mut self,
        seed: S,
    ) -> Result<Option<S::Value>, Error> {
        if self.count == 0 {
            return Ok(None);
        }
        self.count -= 1;
        seed.deserialize(&mut *self.builder).map(Some)
    }
}

//! The scanner of payloads and the reader of request bodies, compared with `serde_json`.

use std::marker::PhantomData;

use queen_api::json::{Fields, Items, NullableText, Object, parse_body};
use queen_api::raw_json::{JsonPayload, RESERVED_KEY};
use queen_api::{BodyBytes, Cursor, strict_json};
use queen_types::limits::NESTING_MAX;
use serde::de::{Deserialize, DeserializeSeed, MapAccess};
use serde_json::value::RawValue;
use serde_json::{Value, json};
use strum::{EnumString, IntoStaticStr, VariantNames};

use crate::Check;

pub(crate) fn checks() -> Vec<Check> {
    let nested = |depth: usize| format!("{}{{}}{}", "[".repeat(depth - 1), "]".repeat(depth - 1));
    let payloads = [
        r#" [{"id": 10, "name":"[é"}, -0.5e+3, 1E400, true, false, null, [], {}] "#.to_owned(),
        r#""\ud800\u00e9 \"\\\/\b\f\n\r\t""#.to_owned(),
        format!(r#"{{"{RESERVED_KEY}":"1"}}"#),
        nested(NESTING_MAX - 1),
        nested(NESTING_MAX),
        nested(NESTING_MAX + 1),
    ];
    let bodies = payloads.each_ref().map(|payload| {
        format!(
            r#"{{"text":"é", "items":[{{"payload":{payload},"text":null}}, {{"text":"\n"}}],
            "number":1,"raw":[2],"ignored":{{"a":[1.5,"b"]}}}}"#
        )
    });
    let marked = ["\u{feff}{\"number\":1}", "\u{feff}\u{feff}{}", " \u{feff}{}"].map(str::to_owned);
    vec![Check::new(payload, payloads), Check::new(body, bodies.into_iter().chain(marked))]
}

pub(crate) fn offset_checks() -> Vec<Check> {
    let long = "x".repeat(130);
    let items = [
        r#"{"id": 10, "name":"[é","tags":["a", {"b" :0}]}, -0.5e+3, 1E400, true, false, null, [ ], {}"#.to_owned(),
        format!(r#"{{"{long}\u00e9":"\"\\\/\n{long}"}}"#),
        r#""a":[1],"b":"c"},{"next":01"#.to_owned(),
        format!("{}0{}", "[".repeat(62), "]".repeat(62)),
    ];
    vec![Check::new(items_at_every_offset, &items), Check::new(items_in_a_batch, &items)]
}

/// Puts `data` after an opening bracket, at each offset of the 64 bytes that the AVX2 scanner reads at
/// a time. Offsets begin at 64, because that scanner does not get tiny payloads.
fn items_at_every_offset(data: &[u8]) {
    let Ok(items) = str::from_utf8(data) else {
        return;
    };
    for (open, close) in [('[', ']'), ('{', '}')] {
        let text = |spaces| format!("{open}{}{items}{close}", " ".repeat(spaces));
        // The value may end within `data`.
        let unpadded = text(0);
        let mut json = serde_json::Deserializer::from_str(&unpadded);
        let value = <&RawValue>::deserialize(&mut json).ok().map(RawValue::get);
        let length = value.filter(|value| depth(value) < NESTING_MAX).map(str::len);
        for spaces in 63..127 {
            Cursor::read_all(&text(spaces), |json| {
                let scanned = JsonPayload::read(json).map(|payload| payload.text.len() - spaces);
                assert_eq!(scanned, length, "after {open} and {spaces} spaces");
                scanned
            });
        }
    }
}

/// Puts `data` into the second payload of a body, with each of its first 128 bytes at the end of
/// the 1,024 that the AVX-512 scanner reads at a time. That scanner starts at the first payload.
fn items_in_a_batch(data: &[u8]) {
    const BETWEEN: &str = r#"},{"payload":"#;
    let items = String::from_utf8_lossy(data);
    for (open, close) in [('[', ']'), ('{', '}')] {
        for before_border in 0..=items.len().min(128) {
            let padding = 1024 - before_border - "[0]".len() - BETWEEN.len() - open.len_utf8();
            // Short strings, because a body of long ones is left to the other scanners.
            let first = format!("[{}{}0]", r#""a","#.repeat(padding / 4), " ".repeat(padding % 4));
            let second = format!("{open}{items}{close}");
            body(format!(r#"{{"items":[{{"payload":{first}{BETWEEN}{second}}}]}}"#).as_bytes());
        }
    }
}

fn payload(data: &[u8]) {
    let payload = JsonPayload::parse(data).ok();
    let expected = serde_json::from_slice(data).map(RawValue::get).ok();
    assert_eq!(payload.map(|payload| payload.text), expected);
    if let Some(payload) = payload {
        let depth = depth(payload.text);
        for max in [0, 1, 2, NESTING_MAX - 1, NESTING_MAX] {
            assert_eq!(payload.is_deeper_than(max), depth > max);
        }
    }
}

fn depth(valid_json: &str) -> usize {
    let json = valid_json.replace(r"\\", "").replace(r#"\""#, "");
    let outside_strings = json.split('"').step_by(2).flat_map(str::bytes);
    let (mut depth, mut deepest) = (0, 0);
    for byte in outside_strings {
        match byte {
            b'[' | b'{' => depth += 1,
            b']' | b'}' => depth -= 1,
            _ => {}
        }
        deepest = deepest.max(depth);
    }
    deepest
}

/// The keys and values of a body with each kind of field that the routes have.
#[derive(Debug, Default, PartialEq)]
struct Body(Vec<(&'static str, Value)>);

#[derive(Clone, Copy, EnumString, IntoStaticStr, VariantNames)]
#[strum(serialize_all = "camelCase")]
enum BodyKey {
    Text,
    Payload,
    Number,
    Raw,
    Items,
}

impl<'a> Fields<'a> for Body {
    type Key = BodyKey;

    const NAME: &'static str = "a body";
    const IGNORED: &'static [&'static str] = &["ignored"];

    fn read<A: MapAccess<'a>>(&mut self, key: BodyKey, map: &mut A) -> Result<(), A::Error> {
        let name = key.into();
        let value = match key {
            BodyKey::Text => json!(map.next_value_seed(NullableText(name))?),
            BodyKey::Payload => json!(map.next_value::<JsonPayload<'_>>()?.text),
            BodyKey::Number => json!(strict_json::next_value::<Option<u64>, _>(map)?),
            BodyKey::Raw => json!(map.next_value::<Option<&RawValue>>()?.map(RawValue::get)),
            BodyKey::Items => json!(map.next_value_seed(Items {
                key: name,
                max: 3,
                finish: |Body(it)| Ok(it)
            })?),
        };
        self.0.push((name, value));
        Ok(())
    }
}

fn body(data: &[u8]) {
    let expected = str::from_utf8(data).ok().and_then(|text| {
        // A body may begin with one byte order mark, which `serde_json` rejects.
        let text = text.strip_prefix('\u{feff}').unwrap_or(text);
        let mut json = serde_json::Deserializer::from_str(text);
        let body = Object(PhantomData::<Body>).deserialize(&mut json).ok();
        body.filter(|_| json.end().is_ok())
    });
    assert_eq!(parse_body(BodyBytes::borrowed(data)).ok(), expected);
}

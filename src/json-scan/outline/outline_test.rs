//! Compares outlines with `serde_json`, for the model and, where the CPU has it, for AVX-512 and AVX2.

use proptest::prelude::*;
use proptest::sample::{Index, select};
use serde::de::IgnoredAny;

use super::bits::Vector;
use super::model::Model;
use super::rules::{LEVEL_MAX, outer_brackets};
use super::{Outline, WORD_BITS};
use crate::value;

const VECTOR_BYTES: usize = Model::BYTES;
const CHUNK_BYTES: usize = Model::CHUNK_BYTES;

const SAMPLE: &str = concat!(
    r#"{"a": [0, -1.5e+3,20E2,true,false,null, {},[ ]],"[k" :"#,
    "\t\r\n",
    r#"{"":"é\u00e9\"\\\/\b\f\n\r\t"},"c":10 }"#
);
const EDITS: &str = "[]{}:,\"\\ \n09/-+.eEutx\x1fé";

fn outline(text: &str) -> Outline {
    let brackets = outer_brackets::<Model>(text.as_bytes());
    #[cfg(target_arch = "x86_64")]
    for mut actual in super::x86::outer_brackets_of_any(text.as_bytes()).into_iter().flatten() {
        // The last chunk of a narrower vector can end earlier.
        actual.resize(actual.len().max(brackets.len()), 0);
        assert_eq!(actual, brackets, "{text}");
    }
    Outline { text_bytes: text.len(), brackets }
}

/// The rest after the container that starts `input`, if that is valid and not too deep.
fn expected_rest(input: &[u8]) -> Option<&[u8]> {
    let mut values = serde_json::Deserializer::from_slice(input).into_iter::<IgnoredAny>();
    values.next()?.ok()?;
    value(input, LEVEL_MAX).map(|_| &input[values.byte_offset()..])
}

/// The first container must be found exactly if it is valid, and any other only if it is.
fn check(text: &str) {
    let outline = outline(text);
    for (at, _) in text.match_indices(['[', '{']) {
        let input = &text.as_bytes()[at..];
        let rest = outline.container(input);
        if at == 0 || rest.is_some() {
            assert_eq!(rest, expected_rest(input), "at {at} of {text}");
        }
    }
}

/// Checks an array in which byte `at` of `items` is the first one after `border`.
fn check_across(border: usize, items: &str, at: usize) {
    check(&format!("[{}{items}]", " ".repeat(border - 1 - at)));
}

fn sequences(parts: &[&str], length: u32) -> impl Iterator<Item = String> {
    (0..parts.len().pow(length)).map(move |number| {
        (0..length).map(|place| parts[number / parts.len().pow(place) % parts.len()]).collect()
    })
}

fn nested(depth: usize) -> String {
    let wrap = |json, level| match level % 3 {
        0 => format!("[{json}]"),
        _ => format!(r#"{{"a":{json},"b":0}}"#),
    };
    (0..depth).fold("0".to_owned(), wrap)
}

#[test]
fn accepts_the_sample_across_every_border() {
    for spaces in 0..2 * CHUNK_BYTES {
        check(&format!("[{}{SAMPLE}]", " ".repeat(spaces)));
    }
}

#[test]
fn agrees_with_serde_json_after_any_edit_near_a_border() {
    for (at, old) in SAMPLE.char_indices() {
        let (before, after) = (&SAMPLE[..at], &SAMPLE[at + old.len_utf8()..]);
        let edits = EDITS
            .chars()
            .flat_map(|new| [format!("{before}{new}{after}"), format!("{before}{new}{old}{after}")])
            .chain([before.to_owned(), format!("{before}{after}")]);
        for items in edits {
            check_across(2 * WORD_BITS, &items, at);
            check_across(VECTOR_BYTES / 2, &items, at);
            check_across(VECTOR_BYTES, &items, at);
            for split in at.saturating_sub(1)..=at + 1 {
                check_across(CHUNK_BYTES, &items, split);
            }
        }
    }
}

#[test]
fn agrees_with_serde_json_on_every_character_in_every_place() {
    for (at, old) in SAMPLE.char_indices() {
        for new in '\0'..='\u{ff}' {
            check(&format!("[{}{new}{}]", &SAMPLE[..at], &SAMPLE[at + old.len_utf8()..]));
        }
    }
}

#[test]
fn agrees_with_serde_json_on_every_short_sequence_of_tokens() {
    for sequence in sequences(&["[", "]", "{", "}", ":", ",", "\"\"", "0", ""], 4) {
        check(&format!("[{sequence}]"));
        check(&format!("{{{sequence}}}"));
        check(&format!(r#"{{"":{sequence}}}"#));
    }
}

#[test]
fn agrees_with_serde_json_on_every_short_number() {
    for sequence in sequences(&["0", "1", "-", ".", "e", ".1", "E+1", ""], 4) {
        check(&format!("[{sequence}]"));
    }
}

#[test]
fn tokens_may_span_whole_chunks() {
    for length in (2 * CHUNK_BYTES - 8..2 * CHUNK_BYTES + 2).chain([WORD_BITS, VECTOR_BYTES]) {
        let [text, spaces, digits, escapes] = ["x", " ", "1", r"\"].map(|it| it.repeat(length));
        for middle in ["", "\"", r"\", r"\\", r#"\""#, r"\u12", "\0", ".", "e", ",", ":"] {
            check(&format!(r#"{{"{text}{middle}{text}":1}}"#));
            check(&format!(r#"{{"{text}"{spaces}{middle}{spaces}1}}"#));
            check(&format!(r#"["{escapes}{middle}"]"#));
            check(&format!("[{spaces}{middle}{spaces}]"));
            check(&format!("[{digits}{middle}{digits}{middle}]"));
            check(&format!("[{digits}.{digits}e{digits}{middle}]"));
        }
    }
}

#[test]
fn leaves_deep_nesting_to_the_other_scanners() {
    for depth in 1..20 {
        let text = nested(depth);
        assert_eq!(outline(&text).container(text.as_bytes()).is_some(), depth <= LEVEL_MAX);
        for at in 0..text.len() {
            check_across(CHUNK_BYTES, &text, at);
        }
    }
}

#[test]
fn keeps_the_payloads_before_an_error() {
    let first = format!(r#"{SAMPLE}}},{{"payload":"#);
    for second in [nested(LEVEL_MAX + 1), "[01]".to_owned()] {
        let text = format!("{first}{second}}}]}}");
        let (outline, text) = (outline(&text), text.as_bytes());
        assert_eq!(outline.container(text), Some(&text[SAMPLE.len()..]));
        assert_eq!(outline.container(&text[first.len()..]), None);
    }
}

#[cfg(target_arch = "x86_64")]
#[test]
fn leaves_to_the_other_scanners_what_they_scan_faster() {
    let are_outlined = |item: &str, count| {
        let text = format!("[{}]", vec![item; count].join(","));
        Outline::of(text.as_bytes()).container(text.as_bytes()).is_some()
    };
    let is_outlined = |item: &str| are_outlined(item, 20);
    assert_eq!(are_outlined(SAMPLE, 200), super::x86::has_avx2());
    let numbers = ["1.5"; 300].join(",");
    for item in [SAMPLE, &numbers] {
        assert_eq!(is_outlined(item), super::x86::has_avx512());
    }
    for text in ["x".repeat(400), "some, words".repeat(100), numbers] {
        let item = format!(r#"{{"id":1,"text":"{text}"}}"#);
        assert!(!is_outlined(&item) && !are_outlined(&item, 200));
    }
}

/// Valid arrays and objects of at most [`LEVEL_MAX`] levels.
fn containers() -> impl Strategy<Value = String> {
    const STRING: &str = r#""([a-z ,:{}\[\]é€]|\\["\\/bfnrt]|\\u[0-9a-fA-F]{4}){0,8}(x{60,140})?""#;
    const NUMBER: &str = r"-?(0|[1-9][0-9]{0,12})(\.[0-9]{1,9})?([eE][+-]?[0-9]{1,3})?";
    fn around(values: BoxedStrategy<String>) -> impl Strategy<Value = String> {
        let spaces = select(&["", "", "", " ", "\r\n\t  "][..]);
        let items = prop::collection::vec((STRING, values), 0..5);
        (items, spaces, any::<bool>()).prop_map(|(items, spaces, is_object)| {
            let items = items.iter().map(|(key, value)| {
                let key = if is_object { format!("{key}{spaces}:") } else { String::new() };
                format!("{spaces}{key}{spaces}{value}{spaces}")
            });
            let items = Vec::from_iter(items).join(",");
            if is_object { format!("{{{items}{spaces}}}") } else { format!("[{items}{spaces}]") }
        })
    }
    let scalars = prop_oneof![STRING, NUMBER, "true|false|null"];
    around(scalars.prop_recursive(LEVEL_MAX as u32 - 1, 40, 2, around).boxed())
}

/// The rest of a push from its first payload on, and the offset of each payload.
fn push(payloads: &[String]) -> (String, Vec<usize>) {
    let mut text = String::new();
    let mut starts = Vec::new();
    for payload in payloads {
        starts.push(text.len());
        text += payload;
        text += r#","ttlMs":1},{"payload":"#;
    }
    (text + r#"null}],"queue":"jobs"}"#, starts)
}

proptest! {
    #[test]
    fn finds_every_valid_payload_and_no_other(
        payloads in prop::collection::vec(containers(), 1..12),
        edits in prop::collection::vec(
            (any::<Index>(), 0..3_usize, prop::option::of(select(Vec::from_iter(EDITS.chars())))),
            16,
        ),
    ) {
        let (text, starts) = push(&payloads);
        let outline = outline(&text);
        for (start, payload) in starts.into_iter().zip(&payloads) {
            let input = &text.as_bytes()[start..];
            prop_assert_eq!(outline.container(input), Some(&input[payload.len()..]));
        }
        for (at, removed, new) in edits {
            let mut edited = Vec::from_iter(text.chars());
            let at = 1 + at.index(edited.len() - 3);
            edited.splice(at..at + removed, new);
            check(&String::from_iter(edited));
        }
    }
}

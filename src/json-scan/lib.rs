//! Checks the syntax and the depth of JSON (RFC 8259) in one pass, without decoding it.
//!
//! A scanning function skips a prefix of its input, which must be UTF-8, and returns the rest. `None`
//! means that the prefix is invalid or too deep.

#[cfg(target_arch = "x86_64")]
mod avx2;
mod outline;

use std::hint::cold_path;
use std::sync::LazyLock;

use memchr::memchr2;
use memchr::memmem::Finder;
use queen_types::limits::NESTING_MAX;

use outline::Outline;

/// The lowest limit of any route, so that no route has to scan a payload again.
pub const PAYLOAD_DEPTH_MAX: usize = NESTING_MAX - 1;

/// Below this length, [`value`] takes fewer instructions than one block of AVX2.
const TINY_BYTES: usize = 48;

/// Below this length, the one chunk of an [`Outline`] takes longer than the blocks of AVX2.
const OUTLINED_BYTES_MIN: usize = 448;

/// Selects the fastest scanner for each value of one text. Each input is a shorter suffix of it.
#[derive(Default)]
pub struct Scanner {
    /// Predicts the length of the next array or object, because a batch has similar payloads.
    longest_container_bytes: Option<usize>,
    /// Made at most once, which keeps the time linear in the text.
    outline: Option<Outline>,
}

impl Scanner {
    /// Like [`Self::value`], but also validates the payloads that follow, if that is faster.
    #[inline(always)]
    pub fn payload<'a>(&mut self, input: &'a [u8]) -> Option<&'a [u8]> {
        if let [b'[' | b'{', ..] = input {
            if self.outline.is_none() && input.len() >= OUTLINED_BYTES_MIN {
                self.outline = Some(Outline::of(input));
            }
            if let Some(rest) = self.outline.as_ref().and_then(|outline| outline.container(input)) {
                return Some(rest);
            }
        }
        self.value(input)
    }

    /// Skips a value of at most [`PAYLOAD_DEPTH_MAX`] levels, which starts `input`.
    #[inline(always)]
    pub fn value<'a>(&mut self, input: &'a [u8]) -> Option<&'a [u8]> {
        let rest = value_of_about(input, self.longest_container_bytes.unwrap_or(input.len()))?;
        if let [b'[' | b'{', ..] = input {
            let bytes = input.len() - rest.len();
            self.longest_container_bytes = self.longest_container_bytes.max(Some(bytes));
        }
        Some(rest)
    }
}

/// `likely_bytes` only selects the scanner.
#[inline]
fn value_of_about(input: &[u8], likely_bytes: usize) -> Option<&[u8]> {
    if likely_bytes >= TINY_BYTES {
        #[cfg(target_arch = "x86_64")]
        if let Some(rest) = avx2::container(input) {
            return Some(rest);
        }
    }
    value(input, PAYLOAD_DEPTH_MAX)
}

/// Skips a value with at most `levels` levels of arrays and objects, which bounds the recursion.
#[inline(always)]
pub fn value(input: &[u8], levels: usize) -> Option<&[u8]> {
    match whitespace(input) {
        [b'"', rest @ ..] => string(rest),
        [b'{', rest @ ..] => items::<b'}'>(rest, levels.checked_sub(1)?),
        [b'[', rest @ ..] => items::<b']'>(rest, levels.checked_sub(1)?),
        rest => scalar(rest),
    }
}

/// Skips a number, `true`, `false` or `null`.
#[inline(always)]
fn scalar(input: &[u8]) -> Option<&[u8]> {
    match input {
        [b't', rest @ ..] => rest.strip_prefix(b"rue"),
        [b'f', rest @ ..] => rest.strip_prefix(b"alse"),
        [b'n', rest @ ..] => rest.strip_prefix(b"ull"),
        [b'-', rest @ ..] | rest => number(rest),
    }
}

/// Skips an array or an object after its opening bracket.
fn items<const CLOSE: u8>(mut input: &[u8], levels: usize) -> Option<&[u8]> {
    if let Some(rest) = token(input, CLOSE) {
        return Some(rest);
    }
    loop {
        if CLOSE == b'}' {
            input = string(token(input, b'"')?)?;
            input = token(input, b':')?;
        }
        input = value(input, levels)?;
        match whitespace(input) {
            [b',', rest @ ..] => input = rest,
            rest => return rest.strip_prefix(&[CLOSE]),
        }
    }
}

/// Skips `byte` and any whitespace before it.
#[inline]
pub fn token(input: &[u8], byte: u8) -> Option<&[u8]> {
    match input.split_first()? {
        (first, rest) if *first == byte => Some(rest),
        (..=b' ', _) => whitespace(input).strip_prefix(&[byte]),
        _ => None,
    }
}

#[inline]
pub fn whitespace(mut input: &[u8]) -> &[u8] {
    while let [b' ' | b'\t' | b'\n' | b'\r', rest @ ..] = input {
        cold_path();
        input = rest;
    }
    input
}

/// Skips a string after its opening quote. Like `RawValue`, it accepts unpaired surrogates.
#[inline(always)]
fn string(mut input: &[u8]) -> Option<&[u8]> {
    loop {
        input = match unescaped(input) {
            [b'"', rest @ ..] => return Some(rest),
            rest => escape(rest)?,
        };
    }
}

/// Skips an escape in a string, from its backslash.
#[inline(always)]
fn escape(input: &[u8]) -> Option<&[u8]> {
    match input {
        [b'\\', b'"' | b'\\' | b'/' | b'b' | b'f' | b'n' | b'r' | b't', rest @ ..] => Some(rest),
        [b'\\', b'u', rest @ ..] if rest.get(..4)?.iter().all(u8::is_ascii_hexdigit) => {
            rest.get(4..)
        }
        _ => None,
    }
}

/// Skips to the first quote, backslash or control character.
#[inline(always)]
pub fn unescaped(mut input: &[u8]) -> &[u8] {
    let repeat = |byte| u64::from_le_bytes([byte; 8]);
    while let Some((chunk, rest)) = input.split_first_chunk() {
        // Subtracting n from an ASCII byte sets its high bit if the byte is below n. The borrow only
        // affects later bytes. XOR with 2 moves the quote to 0x20, next to the control characters.
        let word = u64::from_le_bytes(*chunk);
        let quotes_and_controls = (word ^ repeat(2)).wrapping_sub(repeat(0x21));
        let backslashes = (word ^ repeat(b'\\')).wrapping_sub(repeat(1));
        let found = (quotes_and_controls | backslashes) & !word & repeat(0x80);
        if found != 0 {
            return &input[found.trailing_zeros() as usize / 8..];
        }
        input = rest;
    }
    cold_path();
    let end = input.iter().position(|byte| matches!(byte, b'"' | b'\\' | ..b' '));
    &input[end.unwrap_or(input.len())..]
}

/// Skips a number after its sign.
#[inline(always)]
fn number(input: &[u8]) -> Option<&[u8]> {
    fraction_and_exponent(input.strip_prefix(b"0").or_else(|| digits(input))?)
}

/// Skips the optional parts at the end of a number.
#[inline(always)]
fn fraction_and_exponent(mut input: &[u8]) -> Option<&[u8]> {
    if let [b'.', rest @ ..] = input {
        input = digits(rest)?;
    }
    match input {
        [b'e' | b'E', b'+' | b'-', rest @ ..] | [b'e' | b'E', rest @ ..] => digits(rest),
        _ => Some(input),
    }
}

#[inline]
fn digits(input: &[u8]) -> Option<&[u8]> {
    let count = input.iter().position(|byte| !byte.is_ascii_digit()).unwrap_or(input.len());
    (count > 0).then(|| &input[count..])
}

/// Whether `json` may contain the key that `serde_json` reserves for raw values, with or without
/// escapes.
pub fn may_have_reserved_key(json: &[u8]) -> bool {
    // Building a finder costs as much as searching a small body.
    static PREFIX: LazyLock<Finder<'_>> = LazyLock::new(|| Finder::new(b"$serde_json"));
    static ESCAPE: LazyLock<Finder<'_>> = LazyLock::new(|| Finder::new(b"\\u00"));
    // Its prefix consists of `$` and characters from `_` on. The escapes of `<`, `>` and `&`,
    // which some encoders always write, must not match.
    let may_be_in_prefix =
        |at: usize| matches!(json.get(at + 4..at + 6), Some(b"24" | [b'5'..=b'7', _]));
    memchr2(b'$', b'\\', json).is_some()
        && (PREFIX.find(json).is_some() || ESCAPE.find_iter(json).any(may_be_in_prefix))
}

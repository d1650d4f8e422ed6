//! Validates an array or an object in blocks of 64 bytes.
//!
//! Each class of bytes in a block becomes a mask, in which bit `i` stands for byte `i`. The grammar
//! is then checked with arithmetic on the masks. A left shift or a carry moves a bit to a later
//! byte, and one that leaves the block is kept for the next. Nothing moves to an earlier byte, so
//! the text after the value cannot hide an error in it. The diagrams show bit 0 on the left.
//!
//! Only valid JSON is accepted, but not all of it: tabs, line breaks and more than 63 levels are
//! left to the portable scanner.
//!
//! The only `unsafe` is the call in [`container`], after the check of the CPU. All reads are
//! bounds-checked.

use std::arch::x86_64::*;
use std::mem::{replace, take};

const BLOCK_BYTES: usize = 64;
/// The only bit in which `{` differs from `[`, and `}` from `]`.
const CURLY_BIT: u8 = 0x20;

// `Nesting` holds no more levels than a payload may have.
const _: () = assert!(u64::BITS as usize <= super::PAYLOAD_DEPTH_MAX);

fn is_supported() -> bool {
    is_x86_feature_detected!("avx2")
        && is_x86_feature_detected!("bmi1")
        && is_x86_feature_detected!("bmi2")
        && is_x86_feature_detected!("pclmulqdq")
}

/// Skips the array or object that starts `input`. `None` does not mean that it is invalid.
pub(super) fn container(input: &[u8]) -> Option<&[u8]> {
    if !matches!(input, [b'[' | b'{', ..]) || !is_supported() {
        return None;
    }
    #[expect(unsafe_code, reason = "the build cannot assume AVX2")]
    // SAFETY: the CPU has every feature that `skip_blocks` enables.
    unsafe {
        skip_blocks(input)
    }
}

#[target_feature(enable = "avx2,bmi1,bmi2,pclmulqdq")]
fn skip_blocks(mut input: &[u8]) -> Option<&[u8]> {
    let mut lexer = Lexer::default();
    let mut nesting = Nesting::EMPTY;
    // The first bracket is checked like the value after a colon.
    let mut grammar = Grammar { colon_carry: 1, ..Grammar::default() };
    let mut scalars = Scalars::default();
    loop {
        let mut padded;
        let bytes = match input.first_chunk() {
            Some(bytes) => bytes,
            None => {
                padded = [b' '; BLOCK_BYTES];
                padded[..input.len()].copy_from_slice(input);
                &padded
            }
        };
        // A block in the middle of a string has no tokens.
        let Some(tokens) = lexer.tokens(Block::load(bytes), input) else {
            input = input.get(BLOCK_BYTES..)?;
            if !lexer.has_escapes {
                input = skip_plain_blocks(input);
            }
            continue;
        };
        let masks = nesting.advance(bytes, &tokens)?;
        let errors = tokens.errors | grammar.errors(&tokens, masks.in_object);
        if errors & masks.in_value != 0 {
            return None;
        }
        scalars.check(&tokens, masks.in_value, input)?;
        if nesting == Nesting::EMPTY {
            return input.get(masks.in_value.trailing_ones() as usize..);
        }
        input = input.get(BLOCK_BYTES..)?;
    }
}

/// Skips the blocks of a long string that have no quote, backslash or control character.
#[inline]
#[target_feature(enable = "avx2")]
fn skip_plain_blocks(mut input: &[u8]) -> &[u8] {
    let repeat = |byte: u8| _mm256_set1_epi8(byte as i8);
    while let Some((bytes, rest)) = input.split_first_chunk() {
        let Block(first, second) = Block::load(bytes);
        let least = |flipped| {
            let flip = |bytes| _mm256_xor_si256(bytes, repeat(flipped));
            _mm256_min_epu8(flip(first), flip(second))
        };
        // XOR with 2 moves the quote to 0x20, next to the control characters.
        let quotes_and_controls = _mm256_subs_epu8(least(2), repeat(0x20));
        let zeros = _mm256_min_epu8(quotes_and_controls, least(b'\\'));
        if _mm256_movemask_epi8(_mm256_cmpeq_epi8(zeros, repeat(0))) != 0 {
            break;
        }
        input = rest;
    }
    input
}

/// 64 bytes in two vectors.
#[derive(Clone, Copy)]
struct Block(__m256i, __m256i);

impl Block {
    #[inline]
    #[target_feature(enable = "avx2")]
    fn load(bytes: &[u8; BLOCK_BYTES]) -> Block {
        // This compiles to two vector loads, and needs no pointer.
        let word = |index: usize| i64::from_le_bytes(bytes.as_chunks().0[index]);
        Block(
            _mm256_setr_epi64x(word(0), word(1), word(2), word(3)),
            _mm256_setr_epi64x(word(4), word(5), word(6), word(7)),
        )
    }

    /// Marks the bytes for which `test` sets the high bit.
    #[inline]
    #[target_feature(enable = "avx2")]
    fn mask(self, test: impl Fn(__m256i) -> __m256i) -> u64 {
        let bits = |half| u64::from(_mm256_movemask_epi8(test(half)) as u32);
        bits(self.0) | bits(self.1) << 32
    }
}

/// The masks of a block. The classes from `opens` on exclude the content of strings.
struct Tokens {
    /// Control characters and invalid escapes.
    errors: u64,
    spaces: u64,
    /// Each string from its opening quote, without the closing one.
    strings: u64,
    string_starts: u64,
    opens: u64,
    closes: u64,
    colons: u64,
    commas: u64,
    /// All other bytes. Each run of them must be a number, `true`, `false` or `null`.
    scalars: u64,
    scalar_starts: u64,
    digits: u64,
    zeros: u64,
}

/// Classifies the bytes of consecutive blocks.
#[derive(Default)]
struct Lexer {
    /// All ones if the block starts inside a string.
    in_string: u64,
    /// Whether the text so far has an escape. Runs of plain blocks are then hard to predict.
    has_escapes: bool,
    escape_carry: u64,
    scalar_carry: u64,
}

impl Lexer {
    /// Returns `None` for a valid block in the middle of a string, which changes no other state.
    /// `input` starts with the block.
    #[inline]
    #[target_feature(enable = "avx2,pclmulqdq")]
    fn tokens(&mut self, block: Block, input: &[u8]) -> Option<Tokens> {
        let repeat = |byte: u8| _mm256_set1_epi8(byte as i8);
        let is = |bytes, byte| _mm256_cmpeq_epi8(bytes, repeat(byte));
        let is_at_most = |bytes, max| _mm256_cmpeq_epi8(_mm256_min_epu8(bytes, repeat(max)), bytes);
        let find = |byte| block.mask(|bytes| is(bytes, byte));
        let brackets =
            |curly| block.mask(|bytes| is(_mm256_or_si256(bytes, repeat(CURLY_BIT)), curly));

        let mut quotes = find(b'"');
        let mut errors = 0;
        let backslashes_and_controls =
            block.mask(|bytes| _mm256_or_si256(is(bytes, b'\\'), is_at_most(bytes, 0x1f)));
        if (backslashes_and_controls | self.escape_carry) != 0 {
            self.has_escapes = true;
            let backslashes = find(b'\\');
            errors = backslashes_and_controls & !backslashes;
            quotes &= !self.escaped(backslashes, input, &mut errors);
        }
        if (quotes | errors) == 0 && self.in_string != 0 {
            return None;
        }

        let strings = prefix_xor(quotes) ^ self.in_string;
        // A signed shift copies the last byte's bit to all positions.
        self.in_string = (strings as i64 >> 63) as u64;
        let spaces = find(b' ');
        let opens = brackets(b'{') & !strings;
        let closes = brackets(b'}') & !strings;
        let colons = find(b':') & !strings;
        let commas = find(b',') & !strings;
        let scalars = !(strings | quotes | spaces | opens | closes | colons | commas);
        // The subtraction wraps around for bytes below `0`.
        let digits = block.mask(|bytes| is_at_most(_mm256_sub_epi8(bytes, repeat(b'0')), 9));
        Some(Tokens {
            errors,
            spaces,
            strings,
            string_starts: quotes & strings,
            opens,
            closes,
            colons,
            commas,
            scalars,
            scalar_starts: scalars & !next_byte(scalars, &mut self.scalar_carry),
            digits: digits & scalars,
            zeros: find(b'0') & scalars,
        })
    }

    /// Marks the bytes that a backslash escapes, and adds invalid escapes to `errors`.
    #[inline(always)]
    fn escaped(&mut self, backslashes: u64, input: &[u8], errors: &mut u64) -> u64 {
        let mut escaped = take(&mut self.escape_carry);
        for at in positions(backslashes) {
            // The second backslash of `\\` starts no escape.
            if is_set(escaped, at) {
                continue;
            }
            if super::escape(&input[at..]).is_none() {
                *errors |= 1 << at;
            }
            escaped |= next_byte(1 << at, &mut self.escape_carry);
        }
        escaped
    }
}

/// A stack with one bit for each open bracket: 1 for an object, and 0 for an array. Bit 0 is the
/// innermost, and a 1 above the outermost marks the depth.
#[derive(PartialEq)]
struct Nesting(u64);

/// The position of a block's bytes relative to the brackets.
struct BracketMasks {
    /// The bytes up to the bracket that ends the whole value.
    in_value: u64,
    /// The bytes before which the innermost open bracket is `{`.
    in_object: u64,
}

impl Nesting {
    const EMPTY: Nesting = Nesting(1);

    /// Visits the brackets of a block. Fails if two do not match, or if the stack is full.
    #[inline]
    #[target_feature(enable = "pclmulqdq")]
    fn advance(&mut self, bytes: &[u8; BLOCK_BYTES], tokens: &Tokens) -> Option<BracketMasks> {
        let starts_in_object = self.0 & 1;
        let mut in_value = u64::MAX;
        // The brackets that lead from an array to an object, or back.
        let mut changes = 0;
        for at in positions(tokens.opens | tokens.closes) {
            let is_curly = u64::from(bytes[at] & CURLY_BIT != 0);
            let before = self.0;
            if is_set(tokens.opens, at) {
                // A left shift that fails if the mark of the depth would be lost.
                self.0 = before.checked_mul(2)? | is_curly;
            } else {
                if before & 1 != is_curly {
                    return None;
                }
                self.0 = before >> 1;
                if *self == Nesting::EMPTY {
                    // Keeps bits 0 to `at`.
                    in_value >>= 63 - at;
                    break;
                }
            }
            changes |= ((before ^ self.0) & 1) << at;
        }
        // A change takes effect after its bracket, which leaves bit 0 for the initial state.
        Some(BracketMasks { in_value, in_object: prefix_xor(changes << 1 | starts_in_object) })
    }
}

/// Checks each token against the one before it. Given matching brackets, three rules suffice.
#[derive(Default)]
struct Grammar {
    open_carry: u64,
    comma_carry: u64,
    colon_carry: u64,
    key_carry: u64,
    key_end_carry: u64,
}

impl Grammar {
    /// Marks the tokens that break a rule.
    #[inline(always)]
    fn errors(&mut self, tokens: &Tokens, in_object: u64) -> u64 {
        let after_open = next_token(tokens.opens, tokens.spaces, &mut self.open_carry);
        let after_comma = next_token(tokens.commas, tokens.spaces, &mut self.comma_carry);
        let after_colon = next_token(tokens.colons, tokens.spaces, &mut self.colon_carry);
        let items = (after_open & !tokens.closes) | after_comma;

        // 1. A value or a key starts at each item and after each colon, and nowhere else.
        let starts = tokens.opens | tokens.string_starts | tokens.scalar_starts;
        let bad_starts = starts ^ (items | after_colon);

        // 2. An item of an object starts with a string, its key.
        let keys = items & in_object;
        let bad_keys = keys & !tokens.string_starts;

        // 3. A colon follows each key, and nothing else.
        let key_ends = skip_runs(keys, tokens.strings, &mut self.key_carry);
        let after_key = next_token(key_ends, tokens.spaces, &mut self.key_end_carry);
        let bad_colons = tokens.colons ^ after_key;

        bad_starts | bad_keys | bad_colons
    }
}

/// Checks numbers, `true`, `false` and `null`.
#[derive(Default)]
struct Scalars {
    zero_carry: u64,
    digit_carry: u64,
}

impl Scalars {
    /// `input` starts with the block.
    #[inline(always)]
    fn check(&mut self, tokens: &Tokens, in_value: u64, input: &[u8]) -> Option<()> {
        let leading_zeros = tokens.scalar_starts & tokens.zeros;
        if next_byte(leading_zeros, &mut self.zero_carry) & tokens.digits & in_value != 0 {
            return None;
        }
        // An unsigned integer needs no further check. Others are scanned from their first non-digit.
        let after_digits = skip_runs(tokens.scalar_starts, tokens.digits, &mut self.digit_carry);
        for at in positions(after_digits & tokens.scalars & in_value) {
            let rest = if is_set(tokens.scalar_starts, at) {
                super::scalar(&input[at..])?
            } else {
                super::fraction_and_exponent(&input[at..])?
            };
            if !matches!(rest, [b',' | b']' | b'}' | b' ', ..]) {
                return None;
            }
        }
        Some(())
    }
}

/// Moves each mark to the following byte.
#[inline(always)]
fn next_byte(marks: u64, carry: &mut u64) -> u64 {
    marks << 1 | replace(carry, marks >> 63)
}

/// Moves each mark at the start of a run to the byte after that run. Marks outside of runs stay.
///
/// Adding 1 to a run of ones clears it and sets the next bit. The other runs are then masked out.
///
/// ```text
/// text     [120,-7.5]
/// marks    .1...1....
/// runs     .111..1.1.
/// sum      ....111.1.
/// result   ....11....
/// ```
#[inline(always)]
fn skip_runs(marks: u64, runs: u64, carry: &mut u64) -> u64 {
    let (sum, overflows) = (marks | *carry).overflowing_add(runs);
    *carry = u64::from(overflows);
    sum & !runs
}

/// Moves each mark to the next byte that is not a space.
#[inline(always)]
fn next_token(marks: u64, spaces: u64, carry: &mut u64) -> u64 {
    let next = skip_runs(marks << 1, spaces, carry);
    // A mark leaves the block through trailing spaces, or through the shift.
    *carry |= marks >> 63;
    next
}

/// Sets each bit that has an odd number of marks at or before it.
///
/// A carry-less product with all ones is the XOR of every left shift of the marks.
///
/// ```text
/// text     {"id":"a b"}
/// marks    .1..1.1...1.
/// result   .111..1111..
/// ```
#[inline]
#[target_feature(enable = "pclmulqdq")]
fn prefix_xor(marks: u64) -> u64 {
    let product = _mm_clmulepi64_si128::<0>(_mm_cvtsi64_si128(marks as i64), _mm_set1_epi8(-1));
    _mm_cvtsi128_si64(product) as u64
}

#[inline(always)]
fn is_set(marks: u64, at: usize) -> bool {
    marks >> at & 1 != 0
}

/// The offsets of the marked bytes, in order.
#[inline(always)]
fn positions(mut marks: u64) -> impl Iterator<Item = usize> {
    std::iter::from_fn(move || {
        let at = std::num::NonZero::new(marks)?.trailing_zeros();
        // Subtracting 1 clears the lowest set bit, and sets only bits below it.
        marks &= marks - 1;
        Some(at as usize)
    })
}

#[cfg(test)]
mod tests {
    use serde::de::IgnoredAny;

    use super::*;
    use crate::{PAYLOAD_DEPTH_MAX, value};

    /// Both scanners must find the same end as `serde_json`, or none if it finds an error.
    fn check(text: &str) {
        let mut values = serde_json::Deserializer::from_str(text).into_iter::<IgnoredAny>();
        let first = values.next().unwrap().ok();
        let expected = first.map(|_| &text.as_bytes()[values.byte_offset()..]);
        assert_eq!(value(text.as_bytes(), PAYLOAD_DEPTH_MAX), expected, "{text}");
        assert_eq!(container(text.as_bytes()), expected.filter(|_| is_supported()), "{text}");
    }

    fn check_at_every_offset(item: &str) {
        for offset in 0..BLOCK_BYTES {
            check(&format!("[{}{item}]", " ".repeat(offset)));
        }
    }

    #[test]
    fn agrees_with_serde_json_after_any_edit() {
        let sample =
            r#"{"a": [0, -1.5e+3,20E2,true,null, {},[ ]],"[k" : {"":"é\u00e9\"\\"},"c":10 }"#;
        for (at, old) in sample.char_indices() {
            let (before, after) = (&sample[..at], &sample[at + old.len_utf8()..]);
            check_at_every_offset(before);
            check_at_every_offset(&format!("{before}{after}"));
            for new in "[]{}:,\"\\ 09/-.ex\x1fé".chars() {
                check_at_every_offset(&format!("{before}{new}{after}"));
                check_at_every_offset(&format!("{before}{new}{old}{after}"));
            }
        }
    }

    #[test]
    fn agrees_with_serde_json_on_every_short_sequence_of_tokens() {
        let tokens = ["[", "]", "{", "}", ":", ",", "\"\"", "0", ""];
        for number in 0..tokens.len().pow(6) {
            let token = |place| tokens[number / tokens.len().pow(place) % tokens.len()];
            let sequence = String::from_iter((0..6).map(token));
            check(&format!("[{sequence}]"));
            check(&format!("{{{sequence}}}"));
        }
    }

    #[test]
    fn tokens_may_span_whole_blocks() {
        let [text, spaces, digits] = ["x", " ", "1"].map(|byte| byte.repeat(3 * BLOCK_BYTES));
        for middle in ["", "\"", r"\", r"\\", r#"\""#, r"\u12", "\0", "\x1f", ".", ",", ":"] {
            check_at_every_offset(&format!(r#"{{"{text}{middle}{text}":1}}"#));
            check_at_every_offset(&format!(r#"{{"{text}"{spaces}{middle}{spaces}1}}"#));
            check_at_every_offset(&format!("{digits}{middle}{digits}"));
            check_at_every_offset(&format!("1{middle}{spaces}"));
        }
    }

    #[test]
    fn leaves_deep_nesting_to_the_portable_scanner() {
        let nested = |depth| format!("{}{}", "[".repeat(depth), "]".repeat(depth));
        check(&nested(63));
        assert_eq!(container(nested(64).as_bytes()), None);
        // If the stack overflowed, the object's bit would be taken for the mark of the depth.
        assert_eq!(container(format!(r#"{{"a":{}}}"#, nested(63)).as_bytes()), None);
    }
}

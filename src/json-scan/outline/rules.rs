//! The grammar of JSON as equations on bit streams.
//!
//! Marks only move to later bytes, and an error in a container is marked no later than its closing
//! bracket. So every container that closes before the first error is valid, whatever follows it.

use std::mem::replace;

use super::WORD_BITS;
use super::bits::{Bits, Carry, Parity, Tail, Vector};

/// The counter of levels wraps around. Payloads start at level 1, and the containers around them
/// have the levels 0, 15, 14 and 13.
const LEVEL_BITS: usize = 4;
/// The deepest level in a payload. The next one is an error from either side.
pub(super) const LEVEL_MAX: usize = 11;

const _: () = assert!(LEVEL_MAX <= crate::PAYLOAD_DEPTH_MAX);

/// Marks the brackets of level 1, up to the first error.
#[inline(always)]
pub(super) fn outer_brackets<V: Vector>(text: &[u8]) -> Vec<u64> {
    let mut strings = Strings::<V>::default();
    let mut scalars = Scalars::default();
    let mut nesting = Nesting::default();
    // The first bracket is checked like the value after a colon.
    let mut grammar = Grammar { after_separator: Carry::SET, ..Grammar::default() };
    let mut brackets = Vec::with_capacity(text.len().next_multiple_of(V::CHUNK_BYTES) / WORD_BITS);
    for chunk in text.chunks(V::CHUNK_BYTES) {
        let bytes = Bytes(Bits::transpose(chunk));
        let tokens = strings.tokens(&bytes);
        let masks = nesting.advance(&tokens);
        let (scalar_starts, bad_scalars) = scalars.check(&bytes, tokens.scalars);
        let bad_tokens = grammar.errors(&tokens, scalar_starts, &masks);
        let errors = tokens.errors | masks.errors | bad_scalars | bad_tokens;
        if errors.any() {
            (masks.outer_brackets & errors.before_first()).append_to(&mut brackets);
            break;
        }
        masks.outer_brackets.append_to(&mut brackets);
    }
    brackets
}

/// A chunk as one stream for each bit of a byte. The compiler shares the terms of its classes.
struct Bytes<V>([Bits<V>; 8]);

impl<V: Vector> Bytes<V> {
    /// Marks the bytes that equal `byte` in one bit.
    #[inline(always)]
    fn bit(&self, byte: u8, index: usize) -> Bits<V> {
        if (byte >> index) & 1 == 1 { self.0[index] } else { !self.0[index] }
    }

    /// Marks the bytes that equal `byte` in the three high bits.
    #[inline(always)]
    fn high(&self, byte: u8) -> Bits<V> {
        self.bit(byte, 7) & self.bit(byte, 6) & self.bit(byte, 5)
    }

    /// Marks the bytes that equal `byte` in the five low bits.
    #[inline(always)]
    fn low(&self, byte: u8) -> Bits<V> {
        (self.bit(byte, 0) & self.bit(byte, 1) & self.bit(byte, 2))
            & (self.bit(byte, 3) & self.bit(byte, 4))
    }

    #[inline(always)]
    fn is(&self, byte: u8) -> Bits<V> {
        self.high(byte) & self.low(byte)
    }

    /// The only bit in which `e` differs from `E`, and `{` from `[`.
    #[inline(always)]
    fn case_bit(&self) -> Bits<V> {
        self.0[5]
    }

    #[inline(always)]
    fn is_in_either_case(&self, byte: u8) -> Bits<V> {
        self.bit(byte, 7) & self.bit(byte, 6) & self.low(byte)
    }

    #[inline(always)]
    fn controls(&self) -> Bits<V> {
        self.high(0)
    }

    #[inline(always)]
    fn whitespace(&self) -> Bits<V> {
        self.is(b' ') | (self.controls() & (self.low(b'\t') | self.low(b'\n') | self.low(b'\r')))
    }

    /// 0x30 to 0x39.
    #[inline(always)]
    fn digits(&self) -> Bits<V> {
        let [_, b1, b2, b3, b4, ..] = self.0;
        self.high(b'0') & b4 & !(b3 & (b2 | b1))
    }

    /// The digits, 0x41 to 0x46, and 0x61 to 0x66.
    #[inline(always)]
    fn hex_digits(&self) -> Bits<V> {
        let [b0, b1, b2, b3, b4, _, b6, b7] = self.0;
        let one_to_six = (b0 | b1 | b2) & !(b0 & b1 & b2);
        self.digits() | (!b7 & b6 & !b4 & !b3 & one_to_six)
    }
}

/// The classes of a chunk's bytes, without the content of strings.
struct Tokens<V> {
    /// Control characters and invalid escapes in strings.
    errors: Bits<V>,
    string_starts: Bits<V>,
    opens: Bits<V>,
    closes: Bits<V>,
    /// Among the brackets, those of objects.
    curly: Bits<V>,
    colons: Bits<V>,
    commas: Bits<V>,
    /// All other bytes but whitespace. Each run must be a number, `true`, `false` or `null`.
    scalars: Bits<V>,
}

/// Finds and checks strings.
#[derive(Default)]
struct Strings<V> {
    quotes: Parity,
    had_backslashes: bool,
    backslashes: Tail<V>,
    from_even: Carry,
    from_odd: Carry,
    unicode_escapes: Tail<V>,
}

impl<V: Vector> Strings<V> {
    #[inline(always)]
    fn tokens(&mut self, bytes: &Bytes<V>) -> Tokens<V> {
        let mut quotes = bytes.is(b'"');
        let mut errors = Bits::default();
        let backslashes = bytes.is(b'\\');
        let has_backslashes = backslashes.any();
        // An escape can end in the next chunk.
        if has_backslashes | replace(&mut self.had_backslashes, has_backslashes) {
            let escaped = self.escaped(backslashes);
            errors = self.bad_escapes(bytes, escaped);
            quotes = quotes & !escaped;
        }
        // Each string from its opening quote, without the closing one.
        let strings = self.quotes.prefix_xor(quotes);
        let opens = bytes.is_in_either_case(b'{') & !strings;
        let closes = bytes.is_in_either_case(b'}') & !strings;
        let colons = bytes.is(b':') & !strings;
        let commas = bytes.is(b',') & !strings;
        Tokens {
            errors: errors | (bytes.controls() & strings),
            string_starts: quotes & strings,
            opens,
            closes,
            curly: bytes.case_bit(),
            colons,
            commas,
            scalars: !(strings | quotes | bytes.whitespace() | opens | closes | colons | commas),
        }
    }

    /// Marks the byte after each run of backslashes whose length is odd.
    #[inline(always)]
    fn escaped(&mut self, backslashes: Bits<V>) -> Bits<V> {
        let even = Bits::splat(0x5555_5555_5555_5555);
        let starts = backslashes & !self.backslashes.shift(backslashes).by(1);
        let at_odd = self.from_even.skip(starts & even, backslashes) & !even;
        let at_even = self.from_odd.skip(starts & !even, backslashes) & even;
        at_odd | at_even
    }

    /// Like `RawValue`, it accepts unpaired surrogates.
    #[inline(always)]
    fn bad_escapes(&mut self, bytes: &Bytes<V>, escaped: Bits<V>) -> Bits<V> {
        let letters = bytes.low(b'b') | bytes.low(b'f') | bytes.low(b'n') | bytes.low(b'r');
        let letters = bytes.high(b'a') & (letters | bytes.low(b't') | bytes.low(b'u'));
        let known = letters | bytes.is(b'"') | bytes.is(b'/');
        let u = self.unicode_escapes.shift(escaped & bytes.is(b'u'));
        let code_units = u.by(1) | u.by(2) | u.by(3) | u.by(4);
        (escaped & !known) | (code_units & !bytes.hex_digits())
    }
}

/// Checks numbers, `true`, `false` and `null`.
#[derive(Default)]
struct Scalars<V> {
    scalars: Tail<V>,
    digits: Tail<V>,
    signs: Tail<V>,
    first_zeros: Tail<V>,
    integers: Carry,
    points: Tail<V>,
    exponent_letters: Tail<V>,
    exponent_signs: Tail<V>,
    exponents: Carry,
    trues: Tail<V>,
    falses: Tail<V>,
    nulls: Tail<V>,
}

impl<V: Vector> Scalars<V> {
    /// Marks the first byte of each scalar, and the errors.
    #[inline(always)]
    fn check(&mut self, bytes: &Bytes<V>, scalars: Bits<V>) -> (Bits<V>, Bits<V>) {
        let starts = scalars & !self.scalars.shift(scalars).by(1);
        let numbers = starts & (bytes.digits() | bytes.is(b'-'));
        let bad_numbers = self.bad_numbers(bytes, numbers, scalars);
        let bad_literals = self.bad_literals(bytes, starts ^ numbers, scalars);
        (starts, bad_numbers | bad_literals)
    }

    /// Checks the byte that follows each part of a number.
    #[inline(always)]
    fn bad_numbers(&mut self, bytes: &Bytes<V>, starts: Bits<V>, scalars: Bits<V>) -> Bits<V> {
        let digits = bytes.digits() & scalars;
        let points = bytes.is(b'.') & scalars;
        let after_digits = self.digits.shift(digits).by(1);
        let letters = after_digits & bytes.is_in_either_case(b'e');
        let bad_ends = after_digits & scalars & !(digits | points | letters);

        let integers = (starts & digits) | self.signs.shift(starts & !digits).by(1);
        let leading_zeros = self.first_zeros.shift(integers & bytes.is(b'0')).by(1) & digits;
        let bad_points = points & !self.integers.skip(integers, digits);
        let fractions = self.points.shift(points).by(1);

        let after_letters = self.exponent_letters.shift(letters).by(1);
        let signs = after_letters & (bytes.is(b'+') | bytes.is(b'-'));
        let exponents = (after_letters ^ signs) | self.exponent_signs.shift(signs).by(1);
        let bad_exponents = self.exponents.skip(exponents, digits) & scalars;

        let missing_digits = (integers | fractions | exponents) & !digits;
        bad_ends | leading_zeros | bad_points | bad_exponents | missing_digits
    }

    #[inline(always)]
    fn bad_literals(&mut self, bytes: &Bytes<V>, starts: Bits<V>, scalars: Bits<V>) -> Bits<V> {
        let t = self.trues.shift(starts & bytes.is(b't'));
        let f = self.falses.shift(starts & bytes.is(b'f'));
        let n = self.nulls.shift(starts & bytes.is(b'n'));
        (starts & !(bytes.is(b't') | bytes.is(b'f') | bytes.is(b'n')))
            | (f.by(1) & !bytes.is(b'a'))
            | (t.by(1) & !bytes.is(b'r'))
            | ((t.by(2) | n.by(1)) & !bytes.is(b'u'))
            | ((f.by(2) | n.by(2) | n.by(3)) & !bytes.is(b'l'))
            | (f.by(3) & !bytes.is(b's'))
            | ((t.by(3) | f.by(4)) & !bytes.is(b'e'))
            | ((t.by(4) | n.by(4) | f.by(5)) & scalars)
    }
}

/// The position of a chunk's bytes relative to the brackets. A container includes its brackets.
struct BracketMasks<V> {
    /// Levels that cannot be counted, and brackets that do not match.
    errors: Bits<V>,
    in_payload: Bits<V>,
    /// The bytes of payloads whose innermost container is an object.
    in_object: Bits<V>,
    outer_brackets: Bits<V>,
}

/// Counts levels, and matches the brackets of each.
#[derive(Default)]
struct Nesting<V> {
    closes: Tail<V>,
    counter: [Parity; LEVEL_BITS],
    /// For each level, whether an object is open.
    objects: [Carry; LEVEL_MAX],
    deepest_level: usize,
}

impl<V: Vector> Nesting<V> {
    #[inline(always)]
    fn advance(&mut self, tokens: &Tokens<V>) -> BracketMasks<V> {
        let Tokens { opens, closes, curly, .. } = *tokens;
        let levels = self.count(opens, closes);
        let in_payload = !levels.outside_payloads();
        // Visiting every level of the previous chunks keeps the loops predictable.
        while self.deepest_level < LEVEL_MAX && levels.at(self.deepest_level + 1).any() {
            self.deepest_level += 1;
        }
        let mut in_object = Bits::default();
        for (level, objects) in (1..).zip(&mut self.objects[..self.deepest_level]) {
            let here = levels.at(level);
            in_object = in_object | (objects.extend(opens & curly & here, closes & here) & here);
        }
        BracketMasks {
            errors: levels.at(LEVEL_MAX + 1) | (closes & in_payload & (curly ^ in_object)),
            in_payload,
            in_object,
            outer_brackets: (opens | closes) & levels.at(1),
        }
    }

    /// Counts up at each opening bracket, and down after each closing one.
    #[inline(always)]
    fn count(&mut self, opens: Bits<V>, closes: Bits<V>) -> Levels<V> {
        let mut flips = opens ^ self.closes.shift(closes).by(1);
        let mut bits = [flips; LEVEL_BITS];
        for (bit, parity) in bits.iter_mut().zip(&mut self.counter) {
            *bit = parity.prefix_xor(flips);
            // The next bit flips if this one becomes 0 on the way up, or 1 on the way down.
            flips = flips & (*bit ^ opens);
        }
        Levels::new(bits)
    }
}

/// The level of each byte as two digits of base 4, with a stream for each value of a digit.
struct Levels<V> {
    low: [Bits<V>; 4],
    high: [Bits<V>; 4],
}

impl<V: Vector> Levels<V> {
    #[inline(always)]
    fn new([b0, b1, b2, b3]: [Bits<V>; LEVEL_BITS]) -> Self {
        Levels {
            low: [!b1 & !b0, !b1 & b0, b1 & !b0, b1 & b0],
            high: [!b3 & !b2, !b3 & b2, b3 & !b2, b3 & b2],
        }
    }

    #[inline(always)]
    fn at(&self, level: usize) -> Bits<V> {
        self.high[level / 4] & self.low[level % 4]
    }

    /// Level 0, and the levels from 12 on.
    #[inline(always)]
    fn outside_payloads(&self) -> Bits<V> {
        const { assert!(LEVEL_MAX + 1 == 3 * 4) };
        self.at(0) | self.high[3]
    }
}

/// Checks each token against the one before it. Given matching brackets, three rules suffice.
#[derive(Default)]
struct Grammar {
    after_open: Carry,
    after_separator: Carry,
    before_key: Carry,
    after_key: Carry,
}

impl Grammar {
    /// The keys around the payloads are not found, and are left to the caller.
    #[inline(always)]
    fn errors<V: Vector>(
        &mut self,
        tokens: &Tokens<V>,
        scalar_starts: Bits<V>,
        masks: &BracketMasks<V>,
    ) -> Bits<V> {
        let Tokens { string_starts, opens, closes, colons, commas, .. } = *tokens;
        let starts = opens | string_starts | scalar_starts;
        let all = starts | closes | colons | commas;

        // 1. A value or a key starts at each item and after each colon, and nowhere else.
        let first_items = self.after_open.next(opens, all) & !closes;
        let separated = self.after_separator.next(commas | colons, all);
        let bad_starts = starts ^ (first_items | separated);

        // 2. An item of an object starts with a string, its key.
        let keys = self.before_key.next((opens | commas) & masks.in_object, all) & starts;
        let bad_keys = keys & !string_starts;

        // 3. A colon follows each key, and nothing else.
        let bad_colons = (colons & masks.in_payload) ^ self.after_key.next(keys, all);

        bad_starts | bad_keys | bad_colons
    }
}

//! Runs the [rules](super::rules) with AVX-512, where the CPU has it and the text gains from it.
//!
//! [`Zmm`] is private, and only used by [`scan`], which runs after the check of the CPU. The only
//! read through a pointer is in [`load`].
#![expect(unsafe_code, reason = "the build cannot assume AVX-512")]

use std::arch::x86_64::*;
use std::mem::transmute;

use memchr::memrchr;

use super::bits::{LANES, VECTOR_BYTES, Vector};
use super::rules;

const BLOCK_BYTES: usize = 64;

pub(super) fn is_supported() -> bool {
    is_x86_feature_detected!("avx512vbmi2")
        && is_x86_feature_detected!("avx512vbmi")
        && is_x86_feature_detected!("avx512dq")
        && is_x86_feature_detected!("gfni")
        && is_x86_feature_detected!("vpclmulqdq")
}

/// Returns `None` if the CPU lacks the instructions, or if `text` is mostly long strings.
pub(super) fn outer_brackets(text: &[u8]) -> Option<Vec<u64>> {
    // SAFETY: the CPU has the features that both functions enable.
    unsafe { (is_supported() && !is_mostly_long_strings(text)).then(|| scan(text)) }
}

/// Like [`outer_brackets`], for any text.
#[cfg(test)]
pub(super) fn outer_brackets_of_any(text: &[u8]) -> Option<Vec<u64>> {
    // SAFETY: the CPU has the features that `scan` enables.
    is_supported().then(|| unsafe { scan(text) })
}

#[target_feature(enable = "avx512vbmi2,avx512vbmi,avx512dq,gfni,vpclmulqdq")]
fn scan(text: &[u8]) -> Vec<u64> {
    rules::outer_brackets::<Zmm>(text)
}

/// Estimates whether about half of the blocks are in the middle of a string. The AVX2 scanner skips
/// those and is then faster, because the rules cost the same for every block.
#[target_feature(enable = "avx512bw")]
fn is_mostly_long_strings(text: &[u8]) -> bool {
    /// The golden ratio as a fraction of 2^16. Its multiples do not follow the period of a batch.
    const STEP: u16 = 0x9e37;
    let samples = (text.len() / 256).clamp(5, 17) as u16;
    let mut in_strings = 0;
    let mut are_numbers_quoted = None;
    for sample in 1..samples + 1 {
        let fraction = usize::from(sample.wrapping_mul(STEP));
        let at = (text.len().saturating_sub(BLOCK_BYTES) * fraction) >> u16::BITS;
        let Some(block) = text[at..].first_chunk::<BLOCK_BYTES>() else {
            break;
        };
        let block = load(block);
        let repeat = |byte: u8| _mm512_set1_epi8(byte as i8);
        if _mm512_cmpeq_epi8_mask(block, repeat(b'"')) != 0 {
            continue;
        }
        let may_be_numbers = _mm512_cmpgt_epu8_mask(block, repeat(b'e')) == 0
            && _mm512_cmpeq_epi8_mask(block, repeat(b',')) != 0;
        if may_be_numbers && !*are_numbers_quoted.get_or_insert_with(|| ends_in_string(text, at)) {
            continue;
        }
        in_strings += 1;
        if in_strings == samples / 2 {
            return true;
        }
    }
    false
}

/// Guesses whether `text[..end]` ends in a string. Punctuation follows a quote that closes one.
#[cold]
fn ends_in_string(text: &[u8], end: usize) -> bool {
    let after_last_quote = memrchr(b'"', &text[..end]).map(|at| text[at + 1]);
    after_last_quote.is_some_and(|byte| !matches!(byte, b':' | b',' | b']' | b'}'))
}

/// Reads the first block of `text`, padded with spaces.
#[inline]
#[target_feature(enable = "avx512bw")]
fn load(text: &[u8]) -> __m512i {
    let present = !u64::MAX.unbounded_shl(text.len().min(BLOCK_BYTES) as u32);
    // SAFETY: the instruction accesses only the bytes in `present`, which are within `text`.
    unsafe { _mm512_mask_loadu_epi8(_mm512_set1_epi8(b' ' as i8), present, text.as_ptr().cast()) }
}

/// The vector whose byte `i` is the value of the expression.
macro_rules! byte_indexes {
    (|$i:ident| $byte:expr) => {
        const {
            let mut bytes = [0; BLOCK_BYTES];
            let mut $i = 0;
            while $i < BLOCK_BYTES {
                bytes[$i] = $byte as u8;
                $i += 1;
            }
            transmute::<[u8; BLOCK_BYTES], __m512i>(bytes)
        }
    };
}

/// Defines methods that need nothing but the instructions.
macro_rules! with_avx512 {
    ($(fn $name:ident $parameters:tt -> $result:ty $body:block)*) => {$(
        #[inline(always)]
        fn $name $parameters -> $result {
            // SAFETY: only `scan` uses the type, so the CPU has the instructions. Any bits are a
            // valid vector or array of integers.
            unsafe { $body }
        }
    )*};
}

#[derive(Clone, Copy)]
struct Zmm(__m512i);

impl Default for Zmm {
    #[inline(always)]
    fn default() -> Zmm {
        Zmm::splat(0)
    }
}

impl Vector for Zmm {
    with_avx512! {
        fn transpose(text: &[u8]) -> [Zmm; 8] {
            let mut rows = [Zmm::default(); 8];
            // Both branches do the same, but the first needs no masks.
            if let Some(text) = text.first_chunk::<VECTOR_BYTES>() {
                rows = transmute::<[u8; VECTOR_BYTES], [Zmm; 8]>(*text);
            } else {
                for (index, row) in rows.iter_mut().enumerate() {
                    row.0 = load(&text[text.len().min(index * BLOCK_BYTES)..]);
                }
            }
            // Transposes each lane as a matrix of 8 by 8 bits, whose first row is the last byte.
            let identity = _mm512_set1_epi64(0x8040_2010_0804_0201_u64 as i64);
            for row in &mut rows {
                let reversed = _mm512_shuffle_epi8(row.0, byte_indexes!(|i| (i % 16) ^ 7));
                row.0 = _mm512_gf2p8affine_epi64_epi8::<0>(identity, reversed);
            }
            // Byte `i` of each lane belongs in vector `i`. Each round sorts by one bit of `i`.
            let (even, odd) = (byte_indexes!(|i| 2 * i), byte_indexes!(|i| 2 * i + 1));
            for _ in 0..3 {
                let before = rows;
                for pair in 0..4 {
                    let (first, second) = (before[2 * pair].0, before[2 * pair + 1].0);
                    rows[pair].0 = _mm512_permutex2var_epi8(first, even, second);
                    rows[pair + 4].0 = _mm512_permutex2var_epi8(first, odd, second);
                }
            }
            rows
        }

        fn splat(lane: u64) -> Zmm {
            Zmm(_mm512_set1_epi64(lane as i64))
        }

        fn lanes(self) -> [u64; LANES] {
            transmute::<__m512i, [u64; LANES]>(self.0)
        }

        fn and(self, other: Zmm) -> Zmm {
            Zmm(_mm512_and_si512(self.0, other.0))
        }

        fn or(self, other: Zmm) -> Zmm {
            Zmm(_mm512_or_si512(self.0, other.0))
        }

        fn xor(self, other: Zmm) -> Zmm {
            Zmm(_mm512_xor_si512(self.0, other.0))
        }

        fn any(self) -> bool {
            _mm512_test_epi64_mask(self.0, self.0) != 0
        }

        fn shift(self, previous: Zmm, bits: u32) -> Zmm {
            let previous_lanes = _mm512_alignr_epi64::<7>(self.0, previous.0);
            Zmm(_mm512_shldv_epi64(self.0, previous_lanes, _mm512_set1_epi64(bits.into())))
        }

        fn add_lanes(self, other: Zmm) -> Zmm {
            Zmm(_mm512_add_epi64(self.0, other.0))
        }

        fn prefix_xor_lanes(self) -> Zmm {
            // A carry-less product with all ones is the XOR of every left shift.
            let even = _mm512_clmulepi64_epi128::<0>(self.0, _mm512_set1_epi64(-1));
            let odd = _mm512_clmulepi64_epi128::<1>(self.0, _mm512_set1_epi64(-1));
            Zmm(_mm512_unpacklo_epi64(even, odd))
        }

        fn lanes_below(self, other: Zmm) -> u8 {
            _mm512_cmplt_epu64_mask(self.0, other.0)
        }

        fn lanes_of_ones(self) -> u8 {
            _mm512_cmpeq_epi64_mask(self.0, _mm512_set1_epi64(-1))
        }

        fn lanes_with_high_bit(self) -> u8 {
            _mm512_movepi64_mask(self.0)
        }

        fn increment(self, lanes: u8) -> Zmm {
            Zmm(_mm512_mask_sub_epi64(self.0, lanes, self.0, _mm512_set1_epi64(-1)))
        }

        fn invert(self, lanes: u8) -> Zmm {
            Zmm(_mm512_mask_xor_epi64(self.0, lanes, self.0, _mm512_set1_epi64(-1)))
        }
    }
}

//! Runs the [rules](super::rules) with AVX-512 or AVX2, where the CPU has it and the text gains from it.
//!
//! [`Zmm`] and [`Ymm`] are private, and only used by the function that enables their instructions,
//! which runs after the check of the CPU. The only read through a pointer is in [`load`].
#![expect(unsafe_code, reason = "the build cannot assume AVX-512 or AVX2")]

use std::arch::x86_64::*;
use std::mem::transmute;

use memchr::memrchr;

use super::bits::Vector;
use super::rules;

const BLOCK_BYTES: usize = 64;

pub(super) fn has_avx512() -> bool {
    is_x86_feature_detected!("avx512vbmi2")
        && is_x86_feature_detected!("avx512vbmi")
        && is_x86_feature_detected!("avx512dq")
        && is_x86_feature_detected!("gfni")
        && is_x86_feature_detected!("vpclmulqdq")
}

pub(super) fn has_avx2() -> bool {
    is_x86_feature_detected!("avx2")
}

/// Returns `None` if the CPU lacks the instructions, or if the block scanner is faster for `text`.
pub(super) fn outer_brackets(text: &[u8]) -> Option<Vec<u64>> {
    // SAFETY: in each branch, the CPU has the features that the functions enable.
    unsafe {
        if has_avx512() {
            (!is_mostly_long_strings(text)).then(|| scan_with_avx512(text))
        } else {
            (has_avx2() && is_long_and_nested(text)).then(|| scan_with_avx2(text))
        }
    }
}

/// Like [`outer_brackets`], for any text, and with each vector type that the CPU has.
#[cfg(test)]
pub(super) fn outer_brackets_of_any(text: &[u8]) -> [Option<Vec<u64>>; 2] {
    // SAFETY: the CPU has the features that each function enables.
    unsafe {
        [has_avx512().then(|| scan_with_avx512(text)), has_avx2().then(|| scan_with_avx2(text))]
    }
}

#[target_feature(enable = "avx512vbmi2,avx512vbmi,avx512dq,gfni,vpclmulqdq")]
fn scan_with_avx512(text: &[u8]) -> Vec<u64> {
    rules::outer_brackets::<Zmm>(text)
}

#[target_feature(enable = "avx2")]
fn scan_with_avx2(text: &[u8]) -> Vec<u64> {
    rules::outer_brackets::<Ymm>(text)
}

/// The offsets of `count` blocks that are spread over `text`.
#[inline(always)]
fn sample_offsets(text: &[u8], count: u16) -> impl Iterator<Item = usize> {
    /// The golden ratio as a fraction of 2^16. Its multiples do not follow the period of a batch.
    const STEP: u16 = 0x9e37;
    let last = text.len().saturating_sub(BLOCK_BYTES);
    (1..count + 1).map(move |sample| (last * usize::from(sample.wrapping_mul(STEP))) >> u16::BITS)
}

/// With AVX2, the rules cost more for each block than the block scanner does. They gain only where
/// that scanner's loops over brackets and escapes are long, and hard to predict.
#[target_feature(enable = "avx2")]
fn is_long_and_nested(text: &[u8]) -> bool {
    const TEXT_BYTES_MIN: usize = 16 * 1024;
    const SAMPLES: u16 = 32;
    /// A batch of flat objects has about one mark in each block.
    const MARKS_MIN: u16 = SAMPLES * 9 / 4;
    if text.len() < TEXT_BYTES_MIN {
        return false;
    }
    // With a count for each column, the inner loop compiles to vector instructions.
    let mut marks = [0_u8; BLOCK_BYTES];
    for at in sample_offsets(text, SAMPLES) {
        for (count, &byte) in marks.iter_mut().zip(&text[at..at + BLOCK_BYTES]) {
            *count += u8::from((b'['..=b']').contains(&byte) | (byte == b'{') | (byte == b'}'));
        }
    }
    marks.into_iter().map(u16::from).sum::<u16>() >= MARKS_MIN
}

/// Estimates whether about half of the blocks are in the middle of a string. The block scanner skips
/// those and is then faster, because the rules cost the same for every block.
#[target_feature(enable = "avx512bw")]
fn is_mostly_long_strings(text: &[u8]) -> bool {
    let samples = (text.len() / 256).clamp(5, 17) as u16;
    let mut in_strings = 0;
    let mut are_numbers_quoted = None;
    for at in sample_offsets(text, samples) {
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
macro_rules! with_intrinsics {
    ($(fn $name:ident $parameters:tt -> $result:ty $body:block)*) => {$(
        #[inline(always)]
        fn $name $parameters -> $result {
            // SAFETY: the type is only used after the check of the CPU. Any bits are a valid
            // vector or array of integers.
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
    const LANES: usize = 8;

    with_intrinsics! {
        fn transpose(text: &[u8]) -> [Zmm; 8] {
            let mut rows = [Zmm::default(); 8];
            // Both branches do the same, but the first needs no masks.
            if let Some(text) = text.first_chunk() {
                rows = transmute::<[u8; Zmm::BYTES], [Zmm; 8]>(*text);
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

        fn lanes(self) -> impl AsRef<[u64]> {
            transmute::<__m512i, [u64; Zmm::LANES]>(self.0)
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

#[derive(Clone, Copy)]
struct Ymm(__m256i);

impl Default for Ymm {
    #[inline(always)]
    fn default() -> Ymm {
        Ymm::splat(0)
    }
}

impl Ymm {
    with_intrinsics! {
        fn shift_lanes_left(self, bits: u32) -> Ymm {
            Ymm(_mm256_sll_epi64(self.0, _mm_cvtsi32_si128(bits as i32)))
        }

        fn shift_lanes_right(self, bits: u32) -> Ymm {
            Ymm(_mm256_srl_epi64(self.0, _mm_cvtsi32_si128(bits as i32)))
        }

        fn ones_in(lanes: u8) -> Ymm {
            static MASKS: [[u64; 4]; 16] = {
                let mut masks = [[0; 4]; 16];
                let mut i = 0;
                while i < 64 {
                    masks[i / 4][i % 4] = u64::MAX * ((i as u64 / 4) >> (i % 4) & 1);
                    i += 1;
                }
                masks
            };
            transmute::<[u64; 4], Ymm>(MASKS[usize::from(lanes) % MASKS.len()])
        }
    }
}

impl Vector for Ymm {
    const LANES: usize = 4;

    with_intrinsics! {
        fn transpose(text: &[u8]) -> [Ymm; 8] {
            let mut padded;
            let text = match text.first_chunk() {
                Some(text) => text,
                None => {
                    padded = [b' '; Ymm::BYTES];
                    padded[..text.len()].copy_from_slice(text);
                    &padded
                }
            };
            // Moves every eighth byte, from byte `i` on, to row `i`. The shuffles cannot cross the
            // middle of a vector, so each half of the text goes to one half of the rows.
            let parts = transmute::<[u8; Ymm::BYTES], [__m128i; 16]>(*text);
            let pairs = _mm_setr_epi8(0, 8, 1, 9, 2, 10, 3, 11, 4, 12, 5, 13, 6, 14, 7, 15);
            let mut rows = [Ymm::default(); 8];
            for row in 0..8 {
                let bytes = _mm256_set_m128i(parts[row + 8], parts[row]);
                rows[row].0 = _mm256_shuffle_epi8(bytes, _mm256_set_m128i(pairs, pairs));
            }
            for _ in 0..3 {
                let before = rows;
                for pair in 0..4 {
                    let (first, second) = (before[pair].0, before[pair + 4].0);
                    rows[2 * pair].0 = _mm256_unpacklo_epi16(first, second);
                    rows[2 * pair + 1].0 = _mm256_unpackhi_epi16(first, second);
                }
            }
            // Transposes each column of bytes as a matrix of 8 by 8 bits, by swapping its blocks.
            for (size, low_bits) in [(1, 0x55), (2, 0x33), (4, 0x0f)] {
                for row in 0..8 {
                    if row & size == 0 {
                        let differences = rows[row].shift_lanes_right(size as u32).xor(rows[row + size]);
                        let differences = differences.and(Ymm(_mm256_set1_epi8(low_bits)));
                        rows[row + size] = rows[row + size].xor(differences);
                        rows[row] = rows[row].xor(differences.shift_lanes_left(size as u32));
                    }
                }
            }
            rows
        }

        fn splat(lane: u64) -> Ymm {
            Ymm(_mm256_set1_epi64x(lane as i64))
        }

        fn lanes(self) -> impl AsRef<[u64]> {
            transmute::<__m256i, [u64; Ymm::LANES]>(self.0)
        }

        fn and(self, other: Ymm) -> Ymm {
            Ymm(_mm256_and_si256(self.0, other.0))
        }

        fn or(self, other: Ymm) -> Ymm {
            Ymm(_mm256_or_si256(self.0, other.0))
        }

        fn xor(self, other: Ymm) -> Ymm {
            Ymm(_mm256_xor_si256(self.0, other.0))
        }

        fn any(self) -> bool {
            _mm256_testz_si256(self.0, self.0) == 0
        }

        fn shift(self, previous: Ymm, bits: u32) -> Ymm {
            let previous_halves = _mm256_permute2x128_si256::<0x21>(previous.0, self.0);
            let previous_lanes = Ymm(_mm256_alignr_epi8::<8>(self.0, previous_halves));
            self.shift_lanes_left(bits).or(previous_lanes.shift_lanes_right(u64::BITS - bits))
        }

        fn add_lanes(self, other: Ymm) -> Ymm {
            Ymm(_mm256_add_epi64(self.0, other.0))
        }

        fn prefix_xor_lanes(self) -> Ymm {
            let mut lanes = self.0;
            for step in 0..6 {
                lanes = _mm256_xor_si256(lanes, Ymm(lanes).shift_lanes_left(1 << step).0);
            }
            Ymm(lanes)
        }

        fn lanes_below(self, other: Ymm) -> u8 {
            // The comparison is signed.
            let sign = Ymm::splat(1 << 63);
            Ymm(_mm256_cmpgt_epi64(other.xor(sign).0, self.xor(sign).0)).lanes_with_high_bit()
        }

        fn lanes_of_ones(self) -> u8 {
            Ymm(_mm256_cmpeq_epi64(self.0, _mm256_set1_epi64x(-1))).lanes_with_high_bit()
        }

        fn lanes_with_high_bit(self) -> u8 {
            _mm256_movemask_pd(_mm256_castsi256_pd(self.0)) as u8
        }

        fn increment(self, lanes: u8) -> Ymm {
            Ymm(_mm256_sub_epi64(self.0, Ymm::ones_in(lanes).0))
        }

        fn invert(self, lanes: u8) -> Ymm {
            Ymm(_mm256_xor_si256(self.0, Ymm::ones_in(lanes).0))
        }
    }
}

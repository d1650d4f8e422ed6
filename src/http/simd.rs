//! SIMD fast paths: classifying 16 bytes of a request head at a time, and unmasking WebSocket frames.
//!
//! A [`ByteSet`] covers only the common bytes of a character class. A byte outside it, called a stop,
//! may still be valid, so callers check it against the tables in [`super::octets`].

/// Bytes per vector.
pub(super) const WIDTH: usize = 16;

/// A set of bytes that the fast path skips over.
#[derive(Clone, Copy, Debug)]
pub(super) enum ByteSet {
    /// Letters and hyphens.
    Name,
    /// Letters, digits, hyphens and dots.
    Host,
    /// Printable ASCII.
    Value,
    /// Graphic ASCII without `!`, `#`, `%`, `'` and `?`.
    Target,
}

/// Concatenates two half-width chunks.
#[inline]
pub(super) fn halves(first: &[u8; WIDTH / 2], last: &[u8; WIDTH / 2]) -> [u8; WIDTH] {
    let first = u64::from_le_bytes(*first);
    let last = u64::from_le_bytes(*last);
    (u128::from(first) | u128::from(last) << 64).to_le_bytes()
}

/// Number of bytes before the first stop.
#[inline]
pub(super) fn run_length(set: ByteSet, chunk: &[u8; WIDTH]) -> usize {
    // The sentinel bit yields `WIDTH` if there is no stop.
    (stops(set, chunk) | 1 << WIDTH).trailing_zeros() as usize
}

/// Returns a mask with bit `i` set if `chunk[i]` is not in `set`.
#[inline]
pub(super) fn stops(set: ByteSet, chunk: &[u8; WIDTH]) -> u32 {
    #[cfg(target_arch = "x86_64")]
    // SAFETY: every x86_64 has SSE2.
    #[allow(unsafe_code, reason = "the safe version is not auto-vectorized")]
    return unsafe { sse2::stops(set, chunk) };
    #[cfg(not(target_arch = "x86_64"))]
    portable::stops(set, chunk)
}

/// Applies the masking key of a WebSocket frame to its payload (RFC 6455 section 5.3).
pub fn unmask(bytes: &mut [u8], mask: [u8; 4]) {
    #[cfg(target_arch = "x86_64")]
    if is_x86_feature_detected!("avx2") {
        // SAFETY: the CPU has AVX2.
        #[allow(unsafe_code, reason = "the build cannot assume AVX2")]
        return unsafe { unmask_avx2(bytes, mask) };
    }
    unmask_blocks(bytes, mask);
}

#[cfg(target_arch = "x86_64")]
#[target_feature(enable = "avx2")]
fn unmask_avx2(bytes: &mut [u8], mask: [u8; 4]) {
    unmask_blocks(bytes, mask);
}

/// Blocks of a fixed size become vector instructions without a loop.
#[inline(always)]
fn unmask_blocks(bytes: &mut [u8], mask: [u8; 4]) {
    let (blocks, rest) = bytes.as_chunks_mut::<128>();
    for block in blocks {
        unmask_words(block, mask);
    }
    unmask_words(rest, mask);
}

#[inline(always)]
fn unmask_words(bytes: &mut [u8], mask: [u8; 4]) {
    let (words, rest) = bytes.as_chunks_mut::<4>();
    for word in words {
        *word = (u32::from_ne_bytes(*word) ^ u32::from_ne_bytes(mask)).to_ne_bytes();
    }
    for (byte, key) in rest.iter_mut().zip(mask) {
        *byte ^= key;
    }
}

#[cfg(target_arch = "x86_64")]
mod sse2 {
    use std::arch::x86_64::{
        __m128i, _mm_add_epi8, _mm_and_si128, _mm_andnot_si128, _mm_cmpeq_epi8, _mm_cmpgt_epi8,
        _mm_cmplt_epi8, _mm_movemask_epi8, _mm_or_si128, _mm_set_epi64x, _mm_set1_epi8,
    };

    use super::{ByteSet, WIDTH};

    #[inline]
    #[target_feature(enable = "sse2")]
    pub(super) fn stops(set: ByteSet, chunk: &[u8; WIDTH]) -> u32 {
        // Build the vector from integers, because the load intrinsic needs a raw pointer.
        let number = u128::from_le_bytes(*chunk);
        let bytes = _mm_set_epi64x((number >> 64) as i64, number as i64);
        let stops = match set {
            ByteSet::Name => name_stops(bytes),
            ByteSet::Host => host_stops(bytes),
            ByteSet::Value => stops_below(bytes, b' '),
            ByteSet::Target => target_stops(bytes),
        };
        _mm_movemask_epi8(stops) as u32
    }

    /// Matches bytes below `min`, DEL and non-ASCII bytes. Adding 1 makes the latter two at most 0
    /// as signed values, so one comparison suffices.
    #[inline]
    #[target_feature(enable = "sse2")]
    fn stops_below(bytes: __m128i, min: u8) -> __m128i {
        let next = _mm_add_epi8(bytes, _mm_set1_epi8(1));
        _mm_cmplt_epi8(next, _mm_set1_epi8(min as i8 + 1))
    }

    /// Matches the ASCII range `first..=last`. Shifting `last` to `i8::MAX` reduces this to one
    /// signed comparison.
    #[inline]
    #[target_feature(enable = "sse2")]
    fn in_range(bytes: __m128i, first: u8, last: u8) -> __m128i {
        let shifted = _mm_add_epi8(bytes, _mm_set1_epi8((0x7f - last) as i8));
        _mm_cmpgt_epi8(shifted, _mm_set1_epi8((0x7f - last + first - 1) as i8))
    }

    #[inline]
    #[target_feature(enable = "sse2")]
    fn letters(bytes: __m128i) -> __m128i {
        in_range(_mm_or_si128(bytes, _mm_set1_epi8(0x20)), b'a', b'z')
    }

    #[inline]
    #[target_feature(enable = "sse2")]
    fn name_stops(bytes: __m128i) -> __m128i {
        let hyphens = _mm_cmpeq_epi8(bytes, _mm_set1_epi8(b'-' as i8));
        _mm_andnot_si128(_mm_or_si128(letters(bytes), hyphens), _mm_set1_epi8(-1))
    }

    #[inline]
    #[target_feature(enable = "sse2")]
    fn host_stops(bytes: __m128i) -> __m128i {
        // The range `-` to `9` consists of `-`, `.`, `/` and the digits; exclude `/`.
        let slashes = _mm_cmpeq_epi8(bytes, _mm_set1_epi8(b'/' as i8));
        let common = _mm_or_si128(letters(bytes), in_range(bytes, b'-', b'9'));
        _mm_or_si128(slashes, _mm_andnot_si128(common, _mm_set1_epi8(-1)))
    }

    #[inline]
    #[target_feature(enable = "sse2")]
    fn target_stops(bytes: __m128i) -> __m128i {
        // `!`, `#`, `%` and `'` differ only in bits 1 and 2.
        let pattern = _mm_and_si128(bytes, _mm_set1_epi8(!0x06));
        let escapes = _mm_cmpeq_epi8(pattern, _mm_set1_epi8(b'!' as i8));
        let questions = _mm_cmpeq_epi8(bytes, _mm_set1_epi8(b'?' as i8));
        let punctuation = _mm_or_si128(escapes, questions);
        _mm_or_si128(punctuation, stops_below(bytes, b'!'))
    }
}

/// Fallback for other architectures, and the reference implementation in tests.
#[cfg(any(test, not(target_arch = "x86_64")))]
mod portable {
    use super::{ByteSet, WIDTH};

    pub(super) fn stops(set: ByteSet, chunk: &[u8; WIDTH]) -> u32 {
        let bits = chunk.iter().rev();
        bits.fold(0, |stops, &byte| stops << 1 | u32::from(!is_in_set(set, byte)))
    }

    fn is_in_set(set: ByteSet, byte: u8) -> bool {
        match set {
            ByteSet::Name => byte.is_ascii_alphabetic() || byte == b'-',
            ByteSet::Host => byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'.'),
            ByteSet::Value => byte == b' ' || byte.is_ascii_graphic(),
            ByteSet::Target => {
                byte.is_ascii_graphic() && !matches!(byte, b'!' | b'#' | b'%' | b'\'' | b'?')
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn simd_matches_portable() {
        for set in [ByteSet::Name, ByteSet::Host, ByteSet::Value, ByteSet::Target] {
            for byte in 0..=255 {
                for position in 0..WIDTH {
                    let mut chunk = [b'v'; WIDTH];
                    chunk[position] = byte;
                    let expected = portable::stops(set, &chunk);
                    assert_eq!(stops(set, &chunk), expected, "{set:?} {byte} {position}");
                }
            }
        }
    }
}

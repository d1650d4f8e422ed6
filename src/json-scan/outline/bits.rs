//! Bit streams, and the operations that move their marks to later bytes.
//!
//! Everything is inlined into the one function that enables the instructions. A closure might not
//! be, so the code has plain loops. The diagrams show bit 0 on the left.

use std::mem::replace;
use std::ops::{BitAnd, BitOr, BitXor, Not};

use super::WORD_BITS;

/// The rules form long chains of dependent operations, so a chunk has vectors that can overlap.
const VECTORS: usize = 2;

/// Up to eight lanes of 64 bits, which are zero by default. A `u8` is a set of lanes.
pub(super) trait Vector: Copy + Default {
    const LANES: usize;
    /// The bytes of text that a vector stands for.
    const BYTES: usize = Self::LANES * WORD_BITS;
    const CHUNK_BYTES: usize = VECTORS * Self::BYTES;

    /// Reads the start of `text`, padded with spaces. Vector `i` has bit `i` of each byte.
    fn transpose(text: &[u8]) -> [Self; 8];
    fn splat(lane: u64) -> Self;
    fn lanes(self) -> impl AsRef<[u64]>;
    fn and(self, other: Self) -> Self;
    fn or(self, other: Self) -> Self;
    fn xor(self, other: Self) -> Self;
    fn any(self) -> bool;
    /// Shifts left across lanes by 1 to 63 bits, and fills in from the end of `previous`.
    fn shift(self, previous: Self, bits: u32) -> Self;
    /// Adds within each lane, and wraps around.
    fn add_lanes(self, other: Self) -> Self;
    /// Replaces each bit with the XOR of its lane up to that bit.
    fn prefix_xor_lanes(self) -> Self;
    fn lanes_below(self, other: Self) -> u8;
    fn lanes_of_ones(self) -> u8;
    fn lanes_with_high_bit(self) -> u8;
    /// Like [`Self::invert`], it ignores lanes that the vector does not have.
    fn increment(self, lanes: u8) -> Self;
    fn invert(self, lanes: u8) -> Self;
}

/// One bit for each byte of a chunk. A byte whose bit is set is *marked*.
#[derive(Clone, Copy, Default)]
pub(super) struct Bits<V>([V; VECTORS]);

impl<V: Vector> Bits<V> {
    /// Reads the start of `text`, padded with spaces. Stream `i` has bit `i` of each byte.
    #[inline(always)]
    pub(super) fn transpose(text: &[u8]) -> [Self; 8] {
        let mut streams = [Self::default(); 8];
        for index in 0..VECTORS {
            let vectors = V::transpose(&text[text.len().min(index * V::BYTES)..]);
            for bit in 0..8 {
                streams[bit].0[index] = vectors[bit];
            }
        }
        streams
    }

    #[inline(always)]
    pub(super) fn splat(word: u64) -> Self {
        Bits([V::splat(word); VECTORS])
    }

    #[inline(always)]
    pub(super) fn any(self) -> bool {
        let mut all = V::default();
        for vector in self.0 {
            all = all.or(vector);
        }
        all.any()
    }

    /// Marks the bytes before the first mark, by subtracting 1.
    #[inline(always)]
    pub(super) fn before_first(self) -> Self {
        Carry::default().add(self, Self::splat(u64::MAX)) & !self
    }

    #[inline(always)]
    pub(super) fn append_to(self, words: &mut Vec<u64>) {
        for vector in self.0 {
            words.extend_from_slice(vector.lanes().as_ref());
        }
    }
}

macro_rules! operator {
    ($trait:ident, $method:ident, $operation:ident) => {
        impl<V: Vector> $trait for Bits<V> {
            type Output = Self;

            #[inline(always)]
            fn $method(mut self, other: Self) -> Self {
                for index in 0..VECTORS {
                    self.0[index] = self.0[index].$operation(other.0[index]);
                }
                self
            }
        }
    };
}
operator!(BitAnd, bitand, and);
operator!(BitOr, bitor, or);
operator!(BitXor, bitxor, xor);

impl<V: Vector> Not for Bits<V> {
    type Output = Self;

    #[inline(always)]
    fn not(self) -> Self {
        self ^ Self::splat(u64::MAX)
    }
}

/// The end of a stream in the previous chunk, from which marks are shifted into this one.
#[derive(Default)]
pub(super) struct Tail<V>(V);

impl<V: Vector> Tail<V> {
    /// Continues the stream with the marks of this chunk.
    #[inline(always)]
    pub(super) fn shift(&mut self, marks: Bits<V>) -> Shift<V> {
        Shift { previous: replace(&mut self.0, marks.0[VECTORS - 1]), marks }
    }
}

pub(super) struct Shift<V> {
    previous: V,
    marks: Bits<V>,
}

impl<V: Vector> Shift<V> {
    /// Moves each mark by 1 to 63 bytes.
    #[inline(always)]
    pub(super) fn by(&self, bytes: u32) -> Bits<V> {
        let Shift { mut previous, mut marks } = *self;
        for vector in &mut marks.0 {
            let shifted = vector.shift(previous, bytes);
            previous = replace(vector, shifted);
        }
        marks
    }
}

/// The carry of a sum of two streams, from one chunk to the next.
#[derive(Clone, Copy, Default)]
pub(super) struct Carry(u32);

impl Carry {
    /// Acts like a mark before the text.
    pub(super) const SET: Carry = Carry(1);

    /// Moves each mark at the start of a run to the byte after it. Marks outside of runs stay.
    ///
    /// ```text
    /// text     [120,-7.5]
    /// marks    .1...1....
    /// runs     .111..1.1.
    /// result   ....11....
    /// ```
    #[inline(always)]
    pub(super) fn skip<V: Vector>(&mut self, marks: Bits<V>, runs: Bits<V>) -> Bits<V> {
        self.add(marks, runs) & !runs
    }

    /// Moves each mark from one of `stops` to the next.
    ///
    /// ```text
    /// text     ["ab", 10]
    /// marks    .1...1....
    /// stops    11...1.1.1
    /// result   .....1.1..
    /// ```
    #[inline(always)]
    pub(super) fn next<V: Vector>(&mut self, marks: Bits<V>, stops: Bits<V>) -> Bits<V> {
        self.add(marks, marks | !stops) & stops
    }

    /// Extends each mark up to the next of `stops`, which is included.
    ///
    /// ```text
    /// text     [{"a":1},[]]
    /// marks    .1..........
    /// stops    .......1..1.
    /// result   .1111111....
    /// ```
    #[inline(always)]
    pub(super) fn extend<V: Vector>(&mut self, marks: Bits<V>, stops: Bits<V>) -> Bits<V> {
        self.add(marks, !stops) ^ !stops
    }

    /// Adds the streams as long integers.
    #[inline(always)]
    fn add<V: Vector>(&mut self, mut sum: Bits<V>, other: Bits<V>) -> Bits<V> {
        for index in 0..VECTORS {
            let lanes = sum.0[index].add_lanes(other.0[index]);
            let overflows = u32::from(lanes.lanes_below(sum.0[index]));
            let full = u32::from(lanes.lanes_of_ones());
            // A carry passes through full lanes as it does through the set bits of a small sum.
            let carried = 2 * overflows + full + self.0;
            self.0 = carried >> V::LANES;
            sum.0[index] = lanes.increment((carried ^ full) as u8);
        }
        sum
    }
}

/// All ones if the previous chunks had an odd number of marks.
#[derive(Default)]
pub(super) struct Parity(i32);

impl Parity {
    /// Marks each byte that has an odd number of marks at or before it.
    ///
    /// ```text
    /// text     {"id":"a b"}
    /// marks    .1..1.1...1.
    /// result   .111..1111..
    /// ```
    #[inline(always)]
    pub(super) fn prefix_xor<V: Vector>(&mut self, mut marks: Bits<V>) -> Bits<V> {
        /// For each set of lanes, bit `i` is set if an odd number of them are below `i`.
        static ODD_BELOW: [i16; 1 << u8::BITS] = {
            let mut table = [0; 1 << u8::BITS];
            let mut lanes = 1;
            while lanes < table.len() {
                table[lanes] = table[lanes & (lanes - 1)] ^ (-2 << lanes.trailing_zeros());
                lanes += 1;
            }
            table
        };
        for vector in &mut marks.0 {
            let lanes = vector.prefix_xor_lanes();
            let inverted = i32::from(ODD_BELOW[usize::from(lanes.lanes_with_high_bit())]) ^ self.0;
            self.0 = inverted >> V::LANES;
            *vector = lanes.invert(inverted as u8);
        }
        marks
    }
}

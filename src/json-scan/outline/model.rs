//! A portable model of the vector type, with which the rules are tested on every host.

use std::array::from_fn;

use super::WORD_BITS;
use super::bits::Vector;

const LANES: usize = 8;

#[derive(Clone, Copy, Default)]
pub(super) struct Model([u64; LANES]);

impl Model {
    fn from_lanes(lane: impl Fn(usize) -> u64) -> Model {
        Model(from_fn(lane))
    }
}

fn lanes_where(test: impl Fn(usize) -> bool) -> u8 {
    (0..LANES).map(|lane| u8::from(test(lane)) << lane).sum()
}

fn is_in(lanes: u8, lane: usize) -> bool {
    (lanes >> lane) & 1 == 1
}

impl Vector for Model {
    const LANES: usize = LANES;

    fn transpose(text: &[u8]) -> [Model; 8] {
        let mut vectors: [Model; 8] = from_fn(|bit| {
            let is_set_in_padding = (b' ' >> bit) & 1 == 1;
            Model::splat(if is_set_in_padding { u64::MAX } else { 0 })
        });
        for (at, &byte) in text.iter().enumerate().take(Self::BYTES) {
            let mut differences = byte ^ b' ';
            while differences != 0 {
                let bit = differences.trailing_zeros() as usize;
                vectors[bit].0[at / WORD_BITS] ^= 1 << (at % WORD_BITS);
                differences ^= 1 << bit;
            }
        }
        vectors
    }

    fn splat(lane: u64) -> Model {
        Model([lane; LANES])
    }

    fn lanes(self) -> impl AsRef<[u64]> {
        self.0
    }

    fn and(self, other: Model) -> Model {
        Model::from_lanes(|lane| self.0[lane] & other.0[lane])
    }

    fn or(self, other: Model) -> Model {
        Model::from_lanes(|lane| self.0[lane] | other.0[lane])
    }

    fn xor(self, other: Model) -> Model {
        Model::from_lanes(|lane| self.0[lane] ^ other.0[lane])
    }

    fn any(self) -> bool {
        self.0 != [0; LANES]
    }

    fn shift(self, previous: Model, bits: u32) -> Model {
        Model::from_lanes(|lane| {
            let before = if lane == 0 { previous.0[LANES - 1] } else { self.0[lane - 1] };
            (self.0[lane] << bits) | (before >> (u64::BITS - bits))
        })
    }

    fn add_lanes(self, other: Model) -> Model {
        Model::from_lanes(|lane| self.0[lane].wrapping_add(other.0[lane]))
    }

    fn prefix_xor_lanes(self) -> Model {
        let prefix_xor = |word: u64| (0..6).fold(word, |word, step| word ^ (word << (1 << step)));
        Model(self.0.map(prefix_xor))
    }

    fn lanes_below(self, other: Model) -> u8 {
        lanes_where(|lane| self.0[lane] < other.0[lane])
    }

    fn lanes_of_ones(self) -> u8 {
        lanes_where(|lane| self.0[lane] == u64::MAX)
    }

    fn lanes_with_high_bit(self) -> u8 {
        lanes_where(|lane| self.0[lane].leading_zeros() == 0)
    }

    fn increment(self, lanes: u8) -> Model {
        Model::from_lanes(|lane| self.0[lane].wrapping_add(is_in(lanes, lane).into()))
    }

    fn invert(self, lanes: u8) -> Model {
        Model::from_lanes(|lane| if is_in(lanes, lane) { !self.0[lane] } else { self.0[lane] })
    }
}

//! Seeded input generator: random bytes and mutations of a small corpus.

use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};

use crate::Target;

/// Bytes that are significant in the HTTP grammar.
const BYTES: &[u8] = b"\r\n\r\n\t :;,%?#/=&+0123456789aAfF\0\x7f\x80\xc3\xff*\"";

/// SplitMix64.
struct Random(u64);

impl Random {
    fn next(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mixed = (self.0 ^ (self.0 >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        mixed ^ (mixed >> 31)
    }

    fn below(&mut self, bound: usize) -> usize {
        (self.next() % bound as u64) as usize
    }

    fn pick<'a>(&mut self, corpus: &[&'a [u8]]) -> &'a [u8] {
        corpus[self.below(corpus.len())]
    }

    fn byte(&mut self) -> u8 {
        match self.below(3) {
            0 => self.next() as u8,
            _ => BYTES[self.below(BYTES.len())],
        }
    }
}

fn input(random: &mut Random, corpus: &[&[u8]]) -> Vec<u8> {
    if random.below(8) == 0 {
        return (0..random.below(64)).map(|_| random.byte()).collect();
    }
    let mut bytes = random.pick(corpus).to_vec();
    if random.below(2) == 0 {
        // Choose a different split offset.
        bytes[0] = 0;
        bytes[1] = random.next() as u8;
    }
    for _ in 0..random.below(5) {
        let at = random.below(bytes.len() + 1);
        match random.below(6) {
            0 => bytes.truncate(at),
            1 => bytes.insert(at, random.byte()),
            2 if at < bytes.len() => bytes[at] = random.byte(),
            3 if at < bytes.len() => drop(bytes.remove(at)),
            4 if at < bytes.len() => bytes[at] ^= 1 << random.below(8),
            _ => {
                let other = random.pick(corpus);
                bytes.splice(at..at, other[random.below(other.len())..].iter().copied());
            }
        }
    }
    bytes
}

/// Runs each check of a target on its seeds and on `runs` generated inputs.
pub(crate) fn run(name: &str, runs: u64) {
    for check in Target::named(name).0 {
        run_check(check.run, &Vec::from_iter(check.seeds.iter().map(Vec::as_slice)), runs);
    }
}

/// On failure, prints the input in a form that can be pasted into the seeds.
fn run_check(target: fn(&[u8]), corpus: &[&[u8]], runs: u64) {
    let check = |seed: Option<u64>, bytes: &[u8]| {
        if let Err(panic) = catch_unwind(AssertUnwindSafe(|| target(bytes))) {
            eprintln!("seed {seed:?}, input b\"{}\"", bytes.escape_ascii());
            resume_unwind(panic);
        }
    };
    for bytes in corpus {
        check(None, bytes);
    }
    for seed in 0..runs {
        check(Some(seed), &input(&mut Random(seed), corpus));
    }
}

//! Validates all payloads of a body in one pass, with vector instructions, and records where each one ends.
//!
//! The text is read in chunks, as *bit streams* in which bit `i` stands for byte `i`. Each class of
//! bytes is a stream, and each rule of the grammar an equation on streams. So a rule costs the same
//! for a whole chunk as for one token, and almost no branch depends on the values.
//!
//! The pass starts at the first payload, and ends at the first error or at a level that it cannot
//! count. It reports neither: a payload that is not in the outline is left to the other scanners.

#[cfg(any(target_arch = "x86_64", test))]
mod bits;
#[cfg(test)]
mod model;
#[cfg(test)]
mod outline_test;
#[cfg(any(target_arch = "x86_64", test))]
mod rules;
#[cfg(target_arch = "x86_64")]
mod x86;

const WORD_BITS: usize = u64::BITS as usize;

/// The valid arrays and objects of a text that are nested as deeply as the one that starts it.
pub(super) struct Outline {
    text_bytes: usize,
    /// A bit for each byte up to the first error, which is set for the containers' outer brackets.
    brackets: Vec<u64>,
}

impl Outline {
    /// `text` starts with a bracket. The outline is empty if the CPU lacks the instructions, or if
    /// another scanner is faster for this text.
    pub(super) fn of(text: &[u8]) -> Outline {
        #[cfg(target_arch = "x86_64")]
        if let Some(brackets) = x86::outer_brackets(text) {
            return Outline { text_bytes: text.len(), brackets };
        }
        Outline { text_bytes: text.len(), brackets: Vec::new() }
    }

    /// Skips the array or object that starts `input`, a suffix of the text. `None` does not mean
    /// that it is invalid.
    #[inline]
    pub(super) fn container<'a>(&self, input: &'a [u8]) -> Option<&'a [u8]> {
        let start = self.text_bytes - input.len();
        let (mut index, bit) = (start / WORD_BITS, start % WORD_BITS);
        let from_start = self.brackets.get(index)? >> bit;
        if from_start & 1 == 0 {
            return None;
        }
        let mut word = (from_start ^ 1) << bit;
        while word == 0 {
            index += 1;
            word = *self.brackets.get(index)?;
        }
        let close = index * WORD_BITS + word.trailing_zeros() as usize;
        input.get(close + 1 - start..)
    }
}

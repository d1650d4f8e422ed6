//! Collects the frames that wait to be written into WebSocket messages.

use std::collections::VecDeque;
use std::ops::Range;

use crate::Error;
use crate::wire::Json;

/// Small messages let the broker work on one while the client prepares the next.
pub(crate) const BATCH_FRAMES: usize = 32;
const BATCH_BYTES: usize = 64 * 1024;
/// An upper bound for one `credit` frame.
const CREDIT_BYTES: usize = 72;

/// One WebSocket message.
struct Batch {
    /// An opening bracket, and frames that are each followed by a comma.
    json: Vec<u8>,
    frames: usize,
    /// Subscriptions and the credit to add, which follows the other frames.
    credits: Vec<(u64, usize)>,
}

impl Batch {
    fn new() -> Batch {
        let mut json = Vec::with_capacity(1024);
        json.push(b'[');
        Batch { json, frames: 0, credits: Vec::new() }
    }

    /// Includes room for one more credit, so that a reply and its credit are not separated.
    fn reserved_bytes(&self) -> usize {
        self.json.len() + (self.credits.len() + 1) * CREDIT_BYTES
    }
}

/// The location of a frame in an [`Outbox`].
pub(crate) struct Position {
    batch: u64,
    bytes: Range<usize>,
}

pub(crate) struct Outbox {
    batches: VecDeque<Batch>,
    /// The number of batches taken, which is also the number of the first one in `batches`.
    taken: u64,
    max_message_bytes: usize,
}

impl Outbox {
    pub(crate) fn new(max_message_bytes: usize) -> Outbox {
        Outbox { batches: VecDeque::new(), taken: 0, max_message_bytes }
    }

    /// Appends a frame, unless it is too large for the broker.
    pub(crate) fn push(&mut self, write: impl FnOnce(&mut Json<'_>)) -> Result<Position, Error> {
        let limit = self.max_message_bytes;
        let batch =
            self.last_if(|last| last.frames < BATCH_FRAMES && last.json.len() < BATCH_BYTES);
        let mut start = batch.json.len();
        write(&mut Json(&mut batch.json));
        batch.json.push(b',');
        if batch.reserved_bytes() > limit {
            let mut next = Batch::new();
            next.json.extend_from_slice(&batch.json[start..]);
            batch.json.truncate(start);
            if next.reserved_bytes() > limit {
                let message = format!("the broker accepts messages of up to {limit} bytes");
                return Err(Error::Rejected {
                    status: 413,
                    code: "body_too_large".into(),
                    message,
                });
            }
            self.batches.push_back(next);
            start = 1;
        }
        let number = self.taken + self.batches.len() as u64 - 1;
        let batch = self.batches.back_mut().expect("not empty");
        batch.frames += 1;
        Ok(Position { batch: number, bytes: start..batch.json.len() })
    }

    pub(crate) fn add_credit(&mut self, subscription: u64, credit: usize) {
        let mut credits = self.batches.back_mut().into_iter().flat_map(|last| &mut last.credits);
        if let Some((_, total)) = credits.find(|(id, _)| *id == subscription) {
            *total += credit;
            return;
        }
        let limit = self.max_message_bytes;
        let fits =
            |last: &Batch| last.credits.len() < BATCH_FRAMES && last.reserved_bytes() <= limit;
        self.last_if(fits).credits.push((subscription, credit));
    }

    /// Returns the last batch if it has room, and otherwise a new one.
    fn last_if(&mut self, has_room: impl FnOnce(&Batch) -> bool) -> &mut Batch {
        if !self.batches.back().is_some_and(has_room) {
            self.batches.push_back(Batch::new());
        }
        self.batches.back_mut().expect("not empty")
    }

    /// Replaces a frame with whitespace. Returns false if it has already been taken.
    pub(crate) fn withdraw(&mut self, position: &Position) -> bool {
        let Some(index) = position.batch.checked_sub(self.taken) else {
            return false;
        };
        self.batches[index as usize].json[position.bytes.clone()].fill(b' ');
        true
    }

    /// Removes the next WebSocket message.
    pub(crate) fn take(&mut self) -> Option<Vec<u8>> {
        loop {
            let Batch { mut json, credits, .. } = self.batches.pop_front()?;
            self.taken += 1;
            json.truncate(json.trim_ascii_end().len());
            for (subscription, credit) in credits {
                let mut out = Json(&mut json);
                out.raw(r#"{"op":"credit","subscription":"#).value(subscription);
                out.raw(r#","credit":"#).value(credit).raw("},");
            }
            if json.pop() == Some(b',') {
                json.push(b']');
                return Some(json);
            }
        }
    }
}

//! Prepared batches of payloads whose records vary in length. With identical records, the CPU
//! predicts every branch of a server that scans them.

use std::ops::RangeInclusive;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicUsize, Ordering};

use crate::queue_client::EncodedPush;
use crate::{Job, Payload, Record};

/// The batches repeat after about this many records.
const RECORDS_TOTAL: usize = 3000;

/// A linear congruential generator with Knuth's MMIX constants. Its seed is fixed, so that all
/// servers receive the same payloads.
#[derive(Default)]
struct Random(u64);

impl Random {
    fn pick(&mut self, range: RangeInclusive<u32>) -> u32 {
        self.0 = self.0.wrapping_mul(6364136223846793005).wrapping_add(1442695040888963407);
        range.start() + (self.0 >> 32) as u32 % (range.end() - range.start() + 1)
    }

    fn word(&mut self, lengths: RangeInclusive<u32>) -> String {
        let length = self.pick(lengths);
        (0..length).map(|_| char::from(b'a' + self.pick(0..=25) as u8)).collect()
    }

    /// The mean length is that of the records of [`Payload::new`].
    fn record(&mut self) -> Record {
        let id_min = 10_u32.pow(self.pick(0..=6));
        Record {
            id: self.pick(id_min..=9 * id_min),
            name: self.word(1..=16),
            price: f64::from(self.pick(1..=999)) / 10.0,
            tags: vec![self.word(2..=10)],
            in_stock: self.pick(0..=1) == 1,
        }
    }

    fn payload(&mut self, records: u32) -> String {
        let payload = Payload { number: 0, records: (0..records).map(|_| self.record()).collect() };
        String::from_utf8(payload.encode()).expect("JSON is UTF-8")
    }
}

pub(crate) struct Batch {
    pub(crate) payloads: Vec<String>,
    /// Set by the first push. A process pushes its batches to only one queue.
    pub(crate) encoded: OnceLock<EncodedPush>,
}

/// An endless sequence, which all connections share.
pub(crate) struct Batches {
    batches: Vec<Batch>,
    taken: AtomicUsize,
}

impl Batches {
    pub(crate) fn generate(job: &Job) -> &'static Batches {
        let records = job.records.unwrap_or(Payload::RECORDS);
        let mut random = Random::default();
        let batch = |_| Batch {
            payloads: (0..job.batch).map(|_| random.payload(records)).collect(),
            encoded: OnceLock::new(),
        };
        let count = RECORDS_TOTAL.div_ceil(job.batch * records as usize);
        let batches = (0..count).map(batch).collect();
        Box::leak(Box::new(Batches { batches, taken: AtomicUsize::new(0) }))
    }

    pub(crate) fn next(&self) -> &Batch {
        &self.batches[self.taken.fetch_add(1, Ordering::Relaxed) % self.batches.len()]
    }
}

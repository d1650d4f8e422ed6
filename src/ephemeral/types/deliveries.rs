//! The messages of a pop reply, which are taken and encoded in runs.

use std::sync::Arc;

use bytes::Bytes;

use super::{MessageTtl, PushStamp, Run};
use queen_types::MonoTime;

/// One message in a pop reply. With a [`Run`] as the payload, it stands for consecutive messages of
/// one push, which differ only in their sequence numbers and payloads.
#[derive(Clone, Debug)]
pub struct Delivered<P = Bytes> {
    pub partition: Arc<str>,
    /// Sequence number within the partition.
    pub sequence: u64,
    /// Deliveries to this group, including this one.
    pub attempts: u32,
    /// Identifies the lease, so that a requeue or expiry of an earlier lease is ignored.
    pub delivery: u64,
    pub pushed: PushStamp,
    pub ttl: MessageTtl,
    /// The deadline under the current options, or [`MonoTime::NEVER`].
    pub expires_at: MonoTime,
    pub payload: P,
}

impl<P> Delivered<P> {
    fn with_payload<Q>(&self, sequence: u64, payload: Q) -> Delivered<Q> {
        let Delivered { attempts, delivery, pushed, ttl, expires_at, .. } = *self;
        let partition = Arc::clone(&self.partition);
        Delivered { partition, sequence, attempts, delivery, pushed, ttl, expires_at, payload }
    }
}

/// Messages in delivery order.
#[derive(Clone, Debug, Default)]
pub struct Deliveries {
    runs: Vec<Delivered<Run>>,
    count: usize,
}

impl Deliveries {
    /// Estimates the share of a pop response that a message takes besides its payload. It names its
    /// partition twice.
    #[inline]
    pub(crate) fn envelope_bytes(partition: &str) -> usize {
        const FIXED_BYTES: usize = 160;
        FIXED_BYTES + 2 * partition.len()
    }

    /// The number of messages.
    #[inline]
    pub fn len(&self) -> usize {
        self.count
    }

    #[inline]
    pub fn is_empty(&self) -> bool {
        self.count == 0
    }

    /// Estimates the size of the messages in a pop response.
    #[inline]
    pub(crate) fn response_bytes(&self) -> usize {
        let bytes = |Delivered { partition, payload, .. }: &Delivered<Run>| {
            payload.count() * Deliveries::envelope_bytes(partition) + payload.payload_bytes()
        };
        self.runs.iter().map(bytes).sum()
    }

    #[inline]
    pub(crate) fn push(&mut self, run: Delivered<Run>) {
        self.count += run.payload.count();
        self.runs.push(run);
    }

    #[inline]
    pub(crate) fn runs(&self) -> &[Delivered<Run>] {
        &self.runs
    }

    /// The push time of the message at `index`.
    #[inline]
    pub(crate) fn pushed_at(&self, index: usize) -> Option<MonoTime> {
        let mut start = self.count;
        let run = self.runs.iter().rfind(|run| {
            start -= run.payload.count();
            start <= index
        });
        run.filter(|_| index < self.count).map(|run| run.pushed.time())
    }

    /// Returns the messages one by one, which copies the payloads of chunks.
    pub fn iter(&self) -> impl Iterator<Item = Delivered> {
        self.runs.iter().flat_map(|run| {
            let payloads = run.payload.to_singles().zip(run.sequence..);
            payloads.map(|(payload, sequence)| run.with_payload(sequence, payload))
        })
    }

    pub fn first_partition(&self) -> Option<&Arc<str>> {
        self.runs.first().map(|run| &run.partition)
    }

    /// Removes and returns the messages of the selected partitions.
    pub fn extract(&mut self, select: impl Fn(&str) -> bool) -> Deliveries {
        let mut selected = Deliveries::default();
        self.runs.extract_if(.., |run| select(&run.partition)).for_each(|run| selected.push(run));
        self.count -= selected.count;
        selected
    }
}

impl FromIterator<Delivered> for Deliveries {
    fn from_iter<I: IntoIterator<Item = Delivered>>(messages: I) -> Deliveries {
        let mut deliveries = Deliveries::default();
        for message in messages {
            let payload = Run::single(message.payload.clone());
            deliveries.push(message.with_payload(message.sequence, payload));
        }
        deliveries
    }
}

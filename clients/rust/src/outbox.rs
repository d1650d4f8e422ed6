//! The frames that wait to be written, and their grouping into WebSocket messages.

use std::collections::VecDeque;
use std::io;
use std::sync::Arc;

use serde_json::Value;
use tungstenite::protocol::frame::coding::{Data, OpCode};

use crate::Error;
use crate::data::{Content, Header, RECEIPT};
use crate::websocket::Writer;

/// The broker starts on a message only when all of it has arrived.
const BATCH_BYTES: usize = 64 * 1024;

pub(crate) enum Outgoing {
    Data {
        header: Header,
        /// The encoded options of a call, which precede its name.
        options: Box<[u8]>,
        /// A caller keeps the content, in case it has to send it again.
        content: Arc<Content>,
    },
    /// A control frame or a pong, which has a WebSocket message of its own.
    Message(OpCode, Vec<u8>),
}

impl Outgoing {
    pub(crate) fn data(header: Header, content: Arc<Content>) -> Outgoing {
        Outgoing::Data { header, options: Box::default(), content }
    }

    /// A data frame that has only an `id`.
    pub(crate) fn empty(kind: u8, id: u32) -> Outgoing {
        Outgoing::data(Header { kind, id, ..Header::default() }, Arc::default())
    }

    pub(crate) fn control(frame: &Value) -> Outgoing {
        Outgoing::Message(OpCode::Data(Data::Text), frame.to_string().into())
    }

    fn bytes(&self) -> usize {
        match self {
            Outgoing::Data { options, content, .. } => options.len() + content.frame_bytes(),
            Outgoing::Message(_, payload) => payload.len(),
        }
    }
}

#[derive(Default)]
pub(crate) struct Outbox {
    /// By position. `None` stands for a withdrawn frame.
    frames: VecDeque<(u64, Option<Outgoing>)>,
    withdrawn: usize,
    last_position: u64,
    /// The ids of the `receipt` frames that wait for another reason to write.
    pub(crate) receipts: Vec<u32>,
    pub(crate) max_message_bytes: usize,
}

impl Outbox {
    pub(crate) fn is_empty(&self) -> bool {
        self.frames.is_empty()
    }

    /// Fails if the broker would not accept the frame.
    pub(crate) fn check(&self, frame: &Outgoing) -> Result<(), Error> {
        let limit = self.max_message_bytes;
        if frame.bytes() > limit {
            let message = format!("the broker accepts messages of up to {limit} bytes");
            return Err(Error::Rejected { status: 413, code: "body_too_large".into(), message });
        }
        if let Outgoing::Data { options, content, .. } = frame
            && options.len() + content.name.len() > u16::MAX.into()
        {
            return Err(Error::invalid("the name or the error code is too long"));
        }
        Ok(())
    }

    /// Appends a frame and returns its position.
    pub(crate) fn push(&mut self, frame: Outgoing) -> u64 {
        self.last_position += 1;
        self.frames.push_back((self.last_position, Some(frame)));
        self.last_position
    }

    pub(crate) fn release_receipts(&mut self) {
        for id in self.receipts.drain(..) {
            self.last_position += 1;
            self.frames.push_back((self.last_position, Some(Outgoing::empty(RECEIPT, id))));
        }
    }

    /// Removes a frame. Returns false if it has already been taken.
    pub(crate) fn withdraw(&mut self, position: u64) -> bool {
        let index = self.frames.binary_search_by_key(&position, |(position, _)| *position);
        if index.ok().and_then(|index| self.frames[index].1.take()).is_none() {
            return false;
        }
        self.withdrawn += 1;
        // They would accumulate while the broker does not read.
        if 2 * self.withdrawn > self.frames.len() {
            self.frames.retain(|(_, frame)| frame.is_some());
            self.withdrawn = 0;
        }
        true
    }

    /// Moves the frames of the next message into an empty batch.
    pub(crate) fn take(&mut self, batch: &mut Vec<Outgoing>) {
        let limit = BATCH_BYTES.min(self.max_message_bytes);
        let mut bytes = 0;
        while let Some((_, next)) =
            self.frames.pop_front_if(|(_, next)| match (batch.first(), &*next) {
                (Some(Outgoing::Data { .. }), Some(frame @ Outgoing::Data { .. })) => {
                    bytes + frame.bytes() <= limit
                }
                (first, next) => first.is_none() || next.is_none(),
            })
        {
            self.withdrawn -= usize::from(next.is_none());
            if let Some(frame) = next {
                bytes += frame.bytes();
                batch.push(frame);
            }
        }
    }
}

/// Writes `batch`, which must have a frame, as one WebSocket message, and empties it.
pub(crate) async fn write(batch: &mut Vec<Outgoing>, writer: &mut Writer) -> io::Result<()> {
    let opcode = match batch[0] {
        Outgoing::Data { .. } => OpCode::Data(Data::Binary),
        Outgoing::Message(opcode, _) => opcode,
    };
    writer.begin(opcode, batch.iter().map(Outgoing::bytes).sum());
    for frame in batch.drain(..) {
        match frame {
            Outgoing::Data { header, options, content } => {
                content.write(header, &options, writer).await?;
            }
            Outgoing::Message(_, payload) => writer.write(&payload).await?,
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn withdrawn_frames_do_not_accumulate_while_nothing_is_written() {
        let mut outbox = Outbox { max_message_bytes: BATCH_BYTES, ..Outbox::default() };
        let first = outbox.push(Outgoing::empty(RECEIPT, 1));
        for _ in 0..1000 {
            let position = outbox.push(Outgoing::empty(RECEIPT, 0));
            assert!(outbox.withdraw(position) && !outbox.withdraw(position));
        }
        let last = outbox.push(Outgoing::empty(RECEIPT, 2));
        assert!(outbox.frames.len() <= 4, "{} frames", outbox.frames.len());

        let mut batch = Vec::new();
        outbox.take(&mut batch);
        assert!(batch.len() == 2 && outbox.is_empty());
        assert!(!outbox.withdraw(first) && !outbox.withdraw(last));
    }
}

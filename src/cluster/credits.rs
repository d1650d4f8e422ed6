//! Extends the response budget across a peer link.
//!
//! A broker cannot refuse a response to a request that it forwarded, because the request has been
//! executed. A large response therefore stays charged to its sender until the receiver has room for
//! another one and returns a [`Frame::Credit`]. Until then, the sender admits less.

use hashbrown::HashMap;

use super::frame::Frame;
use crate::limits::UNBUDGETED_BYTES;
use crate::types::{BufferBudget, Charge};

pub(super) struct Credits {
    budget: BufferBudget,
    /// Sent responses, by request id.
    awaited: HashMap<u64, Charge>,
    /// Request ids and sizes of received responses.
    owed: Vec<(u64, usize)>,
}

impl Credits {
    pub(super) fn new(budget: BufferBudget) -> Credits {
        Credits {
            budget,
            awaited: HashMap::new(),
            owed: Vec::new(),
        }
    }

    pub(super) fn on_send(&mut self, frame: &Frame) {
        if let Some((id, bytes)) = large_response(frame) {
            self.awaited.insert(id, self.budget.charge(bytes));
        }
    }

    pub(super) fn on_receive(&mut self, frame: &Frame) {
        if let Frame::Credit { id } = frame {
            self.awaited.remove(id);
        }
        self.owed.extend(large_response(frame));
    }

    /// Takes the credits that can be returned now.
    pub(super) fn take_due(&mut self) -> Vec<Frame> {
        let due = self
            .owed
            .extract_if(.., |(_, bytes)| self.budget.allows(*bytes));
        due.map(|(id, _)| Frame::Credit { id }).collect()
    }
}

fn large_response(frame: &Frame) -> Option<(u64, usize)> {
    match frame {
        Frame::Response { id, response } if response.http.len() > UNBUDGETED_BYTES => {
            Some((*id, response.http.len()))
        }
        _ => None,
    }
}

//! Flow control for large responses on a peer link. It extends the response budget, a broker's
//! limit on the memory of unsent responses, to responses that another broker is still holding.
//!
//! A broker cannot refuse a response to a request that it forwarded, because the request has been
//! executed. A large response therefore stays charged to its sender until the receiver has room for
//! another one and returns a [`Frame::Credit`]. Until then, the sender admits less.
//!
//! The receiver's own responses to peers do not count against that room. Otherwise two brokers
//! could each wait for the other's credit.

use hashbrown::HashMap;

use super::frame::Frame;
use queen_types::limits::UNBUDGETED_BYTES;
use queen_types::{BufferBudget, Charge, PeerSlot};

/// The outstanding credits of one link, in both directions.
pub(super) struct Credits {
    budget: BufferBudget,
    peer: PeerSlot,
    /// Budget charges for sent responses whose credit has not arrived, by request id.
    awaited: HashMap<u64, Charge>,
    /// Request ids and sizes of received responses whose credit has not been returned.
    owed: Vec<(u64, usize)>,
}

impl Credits {
    pub(super) fn new(budget: BufferBudget, peer: PeerSlot) -> Credits {
        Credits { budget, peer, awaited: HashMap::new(), owed: Vec::new() }
    }

    pub(super) fn on_send(&mut self, frame: &Frame) {
        if let Some((id, bytes)) = large_response(frame) {
            self.awaited.insert(id, self.budget.charge_for(Some(self.peer), bytes));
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
        let due = self.owed.extract_if(.., |(_, bytes)| self.budget.allows_ignoring_peers(*bytes));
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

#[cfg(test)]
mod tests {
    use super::*;
    use crate::PeerResponse;

    #[test]
    fn only_responses_to_clients_delay_credits() {
        for bytes in [100_000, 2 << 20] {
            let response = PeerResponse { http: vec![0; bytes].into(), lease_id: None };
            let frame = |id| Frame::Response { id, response: response.clone() };
            let budget = BufferBudget::new(1 << 20);
            let [mut inbound, mut outbound] =
                [1, 2].map(|member| Credits::new(budget.clone(), PeerSlot::of(member)));
            (0..20).for_each(|id| inbound.on_send(&frame(id)));
            assert!(!budget.allows(bytes));

            let for_client = budget.charge(2 << 20);
            outbound.on_receive(&frame(7));
            assert_eq!(outbound.take_due(), []);
            drop(for_client);
            assert_eq!(outbound.take_due(), [Frame::Credit { id: 7 }]);
        }
    }
}

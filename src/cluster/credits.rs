//! Flow control for large responses on a peer link. It extends the response budget, a broker's
//! limit on the memory of unsent responses, to responses that another broker is still holding.
//!
//! A broker cannot refuse a response to a request that it forwarded, because the request has been
//! executed. A large response therefore stays charged to its sender until the receiver has room for
//! another one and returns a [`Frame::Credit`]. Until then, the sender admits less.
//!
//! The receiver's own responses to peers do not count against that room. Otherwise two brokers
//! could each wait for the other's credit.
//!
//! Both sides apply the share of the response's tenant, so its slow clients delay only its credits.

use hashbrown::HashMap;

use super::frame::Frame;
use queen_types::limits::UNBUDGETED_BYTES;
use queen_types::{BufferBudget, BufferCharge, PeerSlot, TenantId};

/// The outstanding credits of one link, in both directions.
pub(super) struct Credits {
    budget: BufferBudget,
    peer: PeerSlot,
    /// Budget charges for sent responses whose credit has not arrived, by request id.
    awaited: HashMap<u64, BufferCharge>,
    /// Request ids, tenants and sizes of received responses whose credit has not been returned.
    owed: Vec<(u64, Option<TenantId>, usize)>,
}

impl Credits {
    pub(super) fn new(budget: BufferBudget, peer: PeerSlot) -> Credits {
        Credits { budget, peer, awaited: HashMap::new(), owed: Vec::new() }
    }

    pub(super) fn on_send(&mut self, frame: &Frame, tenant: Option<TenantId>) {
        if let Some((id, bytes)) = large_response(frame) {
            let charge = self.budget.for_tenant(tenant).charge_for(Some(self.peer), bytes);
            self.awaited.insert(id, charge);
        }
    }

    pub(super) fn on_credit(&mut self, id: u64) {
        self.awaited.remove(&id);
    }

    pub(super) fn on_receive(&mut self, frame: &Frame, tenant: Option<TenantId>) {
        self.owed.extend(large_response(frame).map(|(id, bytes)| (id, tenant, bytes)));
    }

    /// Takes the credits that can be returned now.
    pub(super) fn take_due(&mut self) -> Vec<Frame> {
        let due = self.owed.extract_if(.., |(_, tenant, bytes)| {
            self.budget.for_tenant(*tenant).allows_ignoring_peers(*bytes)
        });
        due.map(|(id, ..)| Frame::Credit { id }).collect()
    }
}

fn large_response(frame: &Frame) -> Option<(u64, usize)> {
    match frame {
        Frame::Response { id, response } if response.http.bytes() > UNBUDGETED_BYTES => {
            Some((*id, response.http.bytes()))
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
            let response = PeerResponse::with_body(&vec![0; bytes - 2], None);
            let frame = |id| Frame::Response { id, response: response.clone() };
            let budget = BufferBudget::new(1 << 20);
            let [mut inbound, mut outbound] =
                [1, 2].map(|broker| Credits::new(budget.clone(), PeerSlot::of(broker)));
            (0..20).for_each(|id| inbound.on_send(&frame(id), None));
            assert!(!budget.allows(bytes));

            let for_client = budget.charge(2 << 20);
            outbound.on_receive(&frame(7), None);
            assert_eq!(outbound.take_due(), []);
            drop(for_client);
            assert_eq!(outbound.take_due(), [Frame::Credit { id: 7 }]);
        }
    }

    #[test]
    fn slow_tenant_uses_up_only_its_own_credits() {
        const BYTES: usize = 2 << 20;
        let response = PeerResponse::with_body(&vec![0; BYTES - 2], None);
        let frame = |id| Frame::Response { id, response: response.clone() };
        let [slow, other] = [1, 2].map(|number| Some(TenantId::from_u128(number)));
        let peer = PeerSlot::of(1);
        let budget = BufferBudget::with_tenancy(32 * BYTES, true);
        let mut credits = Credits::new(budget.clone(), peer);

        let unread = budget.for_tenant(slow).charge(12 * BYTES);
        credits.on_receive(&frame(1), slow);
        credits.on_receive(&frame(2), other);
        assert_eq!(credits.take_due(), [Frame::Credit { id: 2 }]);
        drop(unread);
        assert_eq!(credits.take_due(), [Frame::Credit { id: 1 }]);

        let may_send = |tenant| budget.for_tenant(tenant).allowed_bytes_for(Some(peer)) >= BYTES;
        (0..6).for_each(|id| credits.on_send(&frame(id), slow));
        assert_eq!([slow, other].map(may_send), [false, true]);
    }
}

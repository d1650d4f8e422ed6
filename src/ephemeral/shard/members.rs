//! Lists the members of a queue: its workers, and the subscribers in `registrations`.

use std::sync::Arc;

use super::Shard;
use crate::types::{Member, MemberId, MemberPage, QueueAddress};
use queen_types::PeerSlot;

/// Estimated size of a member in a response, excluding its label.
const ROW_BYTES: usize = 80;

impl Shard {
    /// Returns a page, which is shorter than its limit if the response budget has no room for more.
    pub(crate) fn list_members<'a>(
        &'a self,
        address: &QueueAddress,
        first: MemberId,
        limit: u32,
        workers: impl Iterator<Item = &'a Arc<Member>>,
        peer: Option<PeerSlot>,
    ) -> MemberPage {
        let queue = self.registry.peek(address.tenant, &address.name);
        let registrations = queue
            .iter()
            .flat_map(|queue| self.registrations.starting_at(queue.generation(), first));
        let subscribers = registrations.map(|(_, registration)| &registration.member);
        let count = limit as usize + 2;
        let mut members = Vec::from_iter(subscribers.take(count).chain(workers.take(count)));
        members.sort_unstable_by_key(|member| member.id);
        // A registration over a new peer link can arrive before the old link has closed.
        members.dedup_by_key(|member| member.id);

        let budget = self.responses.for_tenant(address.tenant);
        let bytes_max = budget.allowed_bytes_for(peer);
        let mut rows: Vec<Arc<Member>> = Vec::new();
        let mut bytes = 0;
        let mut next = None;
        for member in members {
            let row_bytes = ROW_BYTES + member.label_bytes();
            if !rows.is_empty() && (rows.len() >= limit as usize || bytes + row_bytes > bytes_max) {
                next = rows.last().map(|last| last.id);
                break;
            }
            bytes += row_bytes;
            rows.push(Arc::clone(member));
        }
        let queue = Arc::clone(&address.name);
        MemberPage { queue, rows, next, charge: budget.charge_for(peer, bytes) }
    }
}

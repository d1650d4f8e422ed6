//! Lists the members of a queue, which are its `registrations`.

use std::sync::Arc;

use super::registrations::{Registration, Registrations};
use crate::registry::QueueRegistry;
use crate::types::{ListMembers, MemberId, MemberKind, MemberPage, MemberRow};
use queen_types::{BufferBudget, PeerSlot, QUEUE_MODE_GROUP, TenantId};

/// Estimated size of a member in a response, excluding its group and label.
const ROW_BYTES: usize = 80;

/// Reads the members of the queues whose home is one shard.
pub(super) struct MemberListing<'a> {
    pub(super) registry: &'a QueueRegistry,
    pub(super) registrations: &'a Registrations,
    pub(super) responses: &'a BufferBudget,
}

impl MemberListing<'_> {
    /// Returns a page, which is shorter than its limit if the response budget has no room for more.
    #[inline(never)]
    pub(super) fn page(
        &self,
        tenant: TenantId,
        list: &ListMembers<'_>,
        peer: Option<PeerSlot>,
    ) -> MemberPage {
        let first = list.after.map_or(MemberId::MIN, MemberId::successor);
        let queue = self.registry.peek(tenant, list.queue.as_str());
        let members = queue
            .iter()
            .flat_map(|queue| self.registrations.starting_at(queue.generation(), first));
        let budget = self.responses.for_tenant(tenant);
        let bytes_max = budget.allowed_bytes_for(peer);
        let mut rows: Vec<MemberRow> = Vec::new();
        let mut bytes = 0;
        let mut next = None;
        for (_, registration) in members {
            let last = rows.last().map(|row| row.member.id);
            // A registration over a new peer link can arrive before the old link has closed.
            if last == Some(registration.member.id) {
                continue;
            }
            let row_bytes =
                ROW_BYTES + registration.group.name().len() + registration.member.label_bytes();
            let is_full = rows.len() >= list.limit as usize || bytes + row_bytes > bytes_max;
            if is_full && last.is_some() {
                next = last;
                break;
            }
            bytes += row_bytes;
            rows.push(row_of(registration));
        }
        MemberPage { rows, next, charge: budget.charge_for(peer, bytes) }
    }
}

fn row_of(registration: &Registration) -> MemberRow {
    let group = &registration.group;
    let kind = if group.is_responder() {
        MemberKind::BroadcastWorker
    } else if group.is_subscriber() {
        MemberKind::Subscriber
    } else {
        MemberKind::Worker
    };
    MemberRow {
        member: Arc::clone(&registration.member),
        kind,
        group: (&**group.name() != QUEUE_MODE_GROUP).then(|| Arc::clone(group.name())),
    }
}

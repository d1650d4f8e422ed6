//! Lease id encoding.
//!
//! A lease id embeds its consumer group's id, so the lease can be found from the id alone. An index
//! on lease ids would make every pop and ack about a third more expensive.

use uuid::Uuid;

use queen_types::{LogGroup, log_group_of_id};

const GROUP_BITS: u32 = 60;

const MULTI_QUEUE_FLAG: u128 = 1 << 61;
const SPLITTABLE_FLAG: u128 = 1 << 60;
const RENEWABLE_FLAG: u128 = 1 << 59;

/// The consumer groups whose cursors a lease can cover.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LeaseScope {
    pub group_id: i64,
    /// Set for pops that select queues by namespace or task. Their lease can cover the tenant's
    /// groups of the same name in other queues.
    pub is_multi_queue: bool,
    /// The lease has several messages, and its pop named no `batch`. If they all fail, they are
    /// delivered again in smaller parts.
    pub is_splittable: bool,
    /// Its pop named neither `batch` nor `leaseSeconds`, so each ack renews it.
    pub is_renewable: bool,
}

/// Generates a UUID that encodes `scope` and has 59 random bits.
pub fn new_lease_id(scope: LeaseScope) -> Uuid {
    let group = u128::try_from(scope.group_id).expect("ids are counted from 1");
    assert!(group >> GROUP_BITS == 0, "group id exceeds 60 bits");
    let high = group >> 12;
    let low = group & 0xFFF;
    let random = Uuid::new_v4().as_u128() & (RENEWABLE_FLAG - 1);
    let flags = (u128::from(scope.is_multi_queue) * MULTI_QUEUE_FLAG)
        | (u128::from(scope.is_splittable) * SPLITTABLE_FLAG)
        | (u128::from(scope.is_renewable) * RENEWABLE_FLAG);
    // UUID version 8 (custom layout) with the standard variant.
    Uuid::from_u128(high << 80 | 8 << 76 | low << 64 | 2 << 62 | flags | random)
}

/// Decodes a lease id. Returns `None` if [`new_lease_id`] cannot have produced it.
pub(crate) fn lease_scope(lease_id: Uuid) -> Option<LeaseScope> {
    let bits = lease_id.as_u128();
    if bits >> 76 & 0xF != 8 || bits >> 62 & 3 != 2 {
        return None;
    }
    let group = bits >> 80 << 12 | bits >> 64 & 0xFFF;
    Some(LeaseScope {
        group_id: i64::try_from(group).expect("60 bits"),
        is_multi_queue: bits & MULTI_QUEUE_FLAG != 0,
        is_splittable: bits & SPLITTABLE_FLAG != 0,
        is_renewable: bits & RENEWABLE_FLAG != 0,
    })
}

/// The log group that issued a lease. For a forged id, the result may not be an existing log group.
pub fn lease_log_group(lease_id: Uuid) -> LogGroup {
    lease_scope(lease_id).map_or(0, |scope| log_group_of_id(scope.group_id))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ids_are_unique_and_encode_scope() {
        for group_id in [1, 0xFFF, 0x1000, 123_456_789_012, (1 << GROUP_BITS) - 1] {
            for flag in 0..3 {
                let [is_multi_queue, is_splittable, is_renewable] = [0, 1, 2].map(|it| it == flag);
                let scope = LeaseScope { group_id, is_multi_queue, is_splittable, is_renewable };
                let first = new_lease_id(scope);
                let second = new_lease_id(scope);
                assert_ne!(first, second);
                assert_eq!((lease_scope(first), lease_scope(second)), (Some(scope), Some(scope)));
                assert_eq!(first.get_version_num(), 8);
                assert_eq!(first.get_variant(), uuid::Variant::RFC4122);
            }
        }
    }

    #[test]
    fn foreign_uuids_have_no_scope() {
        for other in [Uuid::nil(), Uuid::max(), Uuid::new_v4(), Uuid::now_v7()] {
            assert_eq!(lease_scope(other), None, "{other}");
        }
    }
}

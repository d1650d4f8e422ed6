//! Turns names into keys, and creates or removes queues. Commands and messages from other shards
//! start here.
//!
//! Local state follows the registry lazily: each lookup restores a hibernated queue, and applies
//! deletions, new options and new groups. That can complete parked pops, so these functions need the
//! [`Event`](super::event::Event) as well as the [`Store`](super::store::Store).
//!
//! `queues` and `sync` call each other, because a lookup that finds its queue deleted parks the waiting
//! pops again, which looks up the new queue of that name.

mod groups;
mod queues;
mod sync;

pub(crate) use self::groups::{
    delete_abandoned_groups, find_group_of, make_room_for_cursor, resolve,
};
pub(crate) use self::queues::{
    add_new_queue, find_generation, find_listed_queue, find_local_queue, find_or_create_queue,
    find_promoted_queue, find_queue, remove_queue,
};
pub(crate) use self::sync::{
    discard_dead_queue, refresh_everywhere, reload_options, review_everywhere, sync_replaced_groups,
};
use queen_types::RequestError;

/// Maximum lookups by one command of a queue that other cores keep removing.
pub(crate) const LOOKUP_ATTEMPTS_MAX: usize = 4;

/// Returned when a queue is removed concurrently on every lookup attempt.
pub(crate) const REMOVED_REPEATEDLY: RequestError = RequestError::Overloaded {
    text: "the queue was deleted repeatedly during the request; retry shortly",
};

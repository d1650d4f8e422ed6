//! Gives messages to pops: takes them, wakes parked pops, settles leases and ends waits.
//!
//! These functions use the [`Store`](super::store::Store) and reply through the
//! [`Event`](super::event::Event). They never create or remove a queue or a ring, so the keys that their
//! callers hold stay valid.

pub(super) mod cross_shard;
mod notify;
mod settle;
mod take;
mod wake;

pub(crate) use self::cross_shard::{resume_across_shards, start_cross_shard_pop};
pub(crate) use self::notify::{flush_window_counts, send_ready_notifications, send_refresh};
pub(crate) use self::settle::{refresh_ring, refresh_ring_within, settle};
pub(crate) use self::take::{
    begin_take, is_interrupted, limit_leases, take_batch, take_from_ring, take_round_robin,
};
pub(crate) use self::wake::{
    on_wake_deadline, reopen_windows, reply_empty, retry_if_interrupted, time_out, wake_after,
    wake_if_windowed, wake_on_all_rings, wake_selected, wake_waiters,
};

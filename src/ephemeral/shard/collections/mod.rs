//! Generic collections, which know nothing about queues.

pub(super) mod chunked_slab;
pub(super) mod per_group;
pub(super) mod split_table;

//! Locks and semaphores. Each permit is a KV row, so a transaction can be fenced with a `check`.

pub mod api;
mod plan;

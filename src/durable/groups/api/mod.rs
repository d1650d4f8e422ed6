//! HTTP handlers for `/api/v1/consumer-groups`.

pub mod blockers;
pub mod delete;
pub mod detail;
pub mod list;
pub mod seek;
pub mod seek_preview;
pub mod subscription;
pub mod unblock;

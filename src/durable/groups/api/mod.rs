//! HTTP handlers for `/api/v1/consumer-groups`.

pub mod delete;
pub mod detail;
pub mod list;
pub mod seek;
pub mod subscription;

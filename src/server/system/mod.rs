//! The routes about the broker itself: health, metrics, pause switches, grants and the dashboard.

pub(super) mod dashboard;
pub(super) mod grants;
pub(super) mod health;
pub(super) mod members;
pub(super) mod monitoring;
pub(super) mod probes;

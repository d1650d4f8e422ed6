//! The read-only routes of the durable class.

mod fetch;
mod groups;
mod messages;
mod metrics;
mod outage;
mod pool;
mod progress;
mod queues;
mod traffic;
mod validation;

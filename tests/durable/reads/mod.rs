//! What the durable class tells of itself.

mod figures;
mod groups;
mod messages;
mod offsets;
mod outage;
mod queues;
mod refusals;

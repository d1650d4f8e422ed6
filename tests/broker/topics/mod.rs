//! Topics: publishes, subscribers and gaps.

mod backlog;
mod event_streams;
mod isolation;
mod links;
mod members;
mod moves;
mod publish;
mod scenarios;
mod sessions;
mod watchers;

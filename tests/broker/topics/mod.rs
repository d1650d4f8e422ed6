//! Topics: publishes, subscribers and gaps.

mod backlog;
mod isolation;
mod links;
mod members;
mod moves;
mod publish;
mod scenarios;
mod sessions;
mod watchers;

//! Topics: publishes, subscribers and gaps.

mod backlog;
mod http;
mod members;
mod moves;
mod publish;
mod scenarios;
mod sessions;

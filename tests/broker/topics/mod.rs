//! Topics: publishes, subscribers and gaps.

mod http;
mod members;
mod moves;
mod publish;
mod scenarios;
mod sessions;

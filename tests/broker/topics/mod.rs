//! Topics: publishes, subscribers and gaps.

mod members;
mod moves;
mod publish;

//! Topics: publishes, subscribers and gaps.

mod moves;

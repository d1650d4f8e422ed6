//! Lock-free transport between cores, generic over the frame type.
//!
//! Each ordered pair of cores has two bounded SPSC channels, so that replies never queue behind
//! requests. Each core owns one [`MeshEndpoint`]. No operation blocks, and waking other threads is
//! left to the caller, so a simulation can drive every endpoint from one thread.

mod endpoint;
mod sleep;

// `loom_test.rs` compiles the same modules with models of these two.
use rtrb as spsc;
use std::sync::atomic;

pub use endpoint::{MeshEndpoint, mesh};

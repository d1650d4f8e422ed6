//! The live tests of the published Rust SDK, as one binary that reuses the workspace's dependencies.
//! `tests/clients/rust-live.sh` extracts them from the SDK's package and runs them.

include!(env!("QUEEN_LIVE_MODULES"));

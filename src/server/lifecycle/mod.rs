//! Starts the broker's threads, connects them to each other, and stops them again.
//!
//! `startup` runs on the main thread. It starts the database threads (`engine_thread`) and one
//! thread per shard core (`core_thread`), and then waits for a signal (`shutdown`). `drain` has
//! the order in which the cores then stop.

mod core_thread;
mod drain;
mod engine_thread;
pub mod fatal;
mod shutdown;
pub mod startup;
mod worker_sink;

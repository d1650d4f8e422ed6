//! The subcommands. Each has an `Options` struct and a `run` function, which prints its report to
//! stdout and returns one message per missed goal. Progress goes to stderr.

pub(crate) mod cluster;
pub(crate) mod compare;
pub(crate) mod durable;
pub(crate) mod memory;
pub(crate) mod null_responder;
pub(crate) mod overload;
pub(crate) mod peers;
pub(crate) mod run;

mod args;
mod embedded_postgres;
mod temp_dir;

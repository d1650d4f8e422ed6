//! The load generator behind `queen-loadtest`.
//!
//! A [`scenario`] implements [`run::Workload`]. [`run::run`] drives it over a connection [`pool`]
//! according to a [`schedule`] and returns a [`report::Report`]. An *operation* is the unit that is
//! scheduled and timed, such as one push or one push-pop-ack cycle.
//!
//! The generator uses one thread, one epoll loop and pre-encoded requests to keep its own overhead
//! out of the results.

use std::{fmt, io};

pub mod build;
pub mod client;
pub mod control;
pub mod interrupt;
pub mod load;
pub mod open_files;
pub mod parked;
pub mod pin;
pub mod pool;
pub mod protocol;
pub mod report;
pub mod response;
pub mod run;
pub mod scenario;
pub mod schedule;
pub mod server;
pub mod wire;

/// An error that aborts a run.
#[derive(Debug, thiserror::Error)]
pub enum LoadError {
    /// An I/O error, or a message from [`LoadError::other`].
    #[error(transparent)]
    Io(#[from] io::Error),
    #[error(transparent)]
    Protocol(#[from] response::ParseError),
    #[error("the server closed a connection")]
    Closed,
    #[error(transparent)]
    Rejected(#[from] Rejected),
    #[error("CPU {0} is not available to this process")]
    Cpu(usize),
    #[error("interrupted")]
    Interrupted,
}

impl LoadError {
    pub fn other(text: impl Into<String>) -> LoadError {
        io::Error::other(text.into()).into()
    }
}

/// An error response, or any other response that the workload did not expect.
#[derive(Clone, Debug, thiserror::Error)]
pub struct Rejected {
    /// The HTTP status; `None` for other protocols.
    pub status: Option<u16>,
    /// The first 300 bytes of the body.
    pub text: String,
}

impl Rejected {
    pub fn new(status: Option<u16>, text: &[u8]) -> Rejected {
        let prefix = &text[..text.len().min(300)];
        Rejected { status, text: String::from_utf8_lossy(prefix).into_owned() }
    }
}

impl fmt::Display for Rejected {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str("the server responded")?;
        if let Some(status) = self.status {
            write!(out, " {status}")?;
        }
        write!(out, ": {}", self.text)
    }
}

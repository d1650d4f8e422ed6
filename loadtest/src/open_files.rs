//! Raises the open-file limit for benchmarks with many connections.

use std::io;

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

use crate::LoadError;

/// Allowance for descriptors other than client connections.
const OTHER_FILES: u64 = 500;

/// Raises the soft limit of this process and its future children to fit `connections`. Fails if the
/// hard limit is too low.
pub fn raise_limit(connections: usize) -> Result<(), LoadError> {
    let required = connections as u64 + OTHER_FILES;
    let limit = getrlimit(Resource::Nofile);
    if limit.current.is_none_or(|current| current >= required) {
        return Ok(());
    }
    if let Some(maximum) = limit.maximum.filter(|&maximum| maximum < required) {
        return Err(LoadError::other(format!(
            "need {required} open files but the limit is {maximum}; raise it (ulimit -Hn) or use \
             fewer connections"
        )));
    }
    let raised = Rlimit { current: limit.maximum, ..limit };
    Ok(setrlimit(Resource::Nofile, raised).map_err(io::Error::from)?)
}

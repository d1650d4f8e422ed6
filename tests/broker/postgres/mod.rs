//! `queen_postgres` against real PostgreSQL binaries.

pub(crate) mod directories;
mod embedded;
mod read_only;
mod server_log;
pub(crate) mod sessions;

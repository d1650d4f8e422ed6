//! `queen_postgres` against real PostgreSQL binaries.

mod embedded;
pub(crate) mod sessions;

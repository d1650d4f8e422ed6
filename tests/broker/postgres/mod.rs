//! `queen_postgres` against real PostgreSQL binaries.

mod embedded;
mod sessions;

//! Tests of `queen_postgres` against real PostgreSQL binaries: the embedded server's lifecycle,
//! and client sessions.

#[path = "../support/data_dir.rs"]
#[allow(dead_code)]
mod data_dir;
#[path = "../support/poll.rs"]
#[allow(dead_code)]
mod poll;

mod adoption;
mod creation;
mod full_disk;
mod owner;
mod sessions;
mod shutdown;
mod startup_errors;
mod unprivileged;

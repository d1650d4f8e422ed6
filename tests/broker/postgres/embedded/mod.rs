//! The lifecycle of the embedded server.

mod adoption;
mod creation;
mod full_disk;
mod memory;
mod owner;
mod shutdown;
mod startup_errors;
mod unprivileged;

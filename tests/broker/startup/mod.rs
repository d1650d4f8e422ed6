//! Starting a broker on embedded or external PostgreSQL.

mod catalog_load;
pub(crate) mod embedded;
mod interrupted;
mod passwords;
mod readiness;
mod server_requirements;
mod unprivileged;

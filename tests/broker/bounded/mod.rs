//! No request can exhaust the broker, and no tenant can take all of a shared resource.

mod anonymous;
mod connections;
mod dead_letters;
mod engine;
mod ephemeral;
mod groups;
mod partitions;
mod queries;
mod sessions;
mod state;
mod total;

use crate::tenant::{Fixture, WAIT_TIMEOUT, eventually_within};

/// Kills the broker, because a backend reports its counters when it exits. Returns a connection from
/// which to read them.
fn wait_for_counters(fixture: &Fixture) -> postgres::Client {
    fixture.broker.kill();
    let mut observer = fixture.database.client();
    eventually_within(WAIT_TIMEOUT, "the broker's backends exit", || {
        let sql = "SELECT FROM pg_stat_activity WHERE datname = current_database() \
                   AND backend_type = 'client backend' AND pid <> pg_backend_pid()";
        observer.query(sql, &[]).unwrap().is_empty()
    });
    observer
}

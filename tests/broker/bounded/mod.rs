//! No request can exhaust the broker, and no tenant can take all of a shared resource.

mod anonymous;
mod connections;
mod dead_letters;
mod engine;
mod ephemeral;
mod groups;
mod many_queues;
mod paging;
mod partitions;
mod queries;
mod reservations;
mod sessions;
mod state;
mod total;

use std::process::{Command, Output};

use crate::tenant::{Fixture, Tenant, WAIT_TIMEOUT, eventually_within};

/// Runs a command of the command line, which must succeed.
fn run_command(fixture: &Fixture, tenant: &Tenant, arguments: &[&str]) -> Output {
    let mut command = Command::new(env!("CARGO_BIN_EXE_queen"));
    command.args(arguments).args(["--url", &fixture.broker.url(), "--tenant", &tenant.id]);
    let output = command.output().unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    output
}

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

/// Kills the broker, and returns the rows of a table that were read through its indexes.
fn rows_read(fixture: &Fixture, table: &str) -> i64 {
    let mut observer = wait_for_counters(fixture);
    let sql = "SELECT sum(idx_tup_read)::bigint FROM pg_stat_user_indexes WHERE relname = $1";
    observer.query_one(sql, &[&table]).unwrap().get(0)
}

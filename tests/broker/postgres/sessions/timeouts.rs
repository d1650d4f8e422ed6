//! Every call to an unresponsive server times out, and new sessions work once it recovers.

use std::sync::Arc;
use std::time::{Duration, Instant};

use queen_catalog::CatalogStore;
use queen_postgres::{ConnectOptions, DbError, Session};
use queen_types::PauseTarget;
use rustix::process::Signal;

use super::server::{Database, RULES, Server, TIMEOUT, connection_error};
use super::store::{declare, declared};
use crate::support::data_dir::signal;
use crate::support::poll::eventually;

/// Allowance for query cancellation and a busy machine. Without a timeout, these calls never return.
const MARGIN: Duration = Duration::from_secs(15);

/// Backend PID of the only broker session.
fn backend(database: &Database) -> u32 {
    let pid = "SELECT pid FROM pg_stat_activity \
               WHERE application_name = 'queen' AND datname = current_database()";
    database.value(pid).parse().expect("process id")
}

#[track_caller]
fn within<T>(timeout: Duration, work: impl FnOnce() -> T) -> T {
    let started_at = Instant::now();
    let result = work();
    let elapsed = started_at.elapsed();
    assert!(elapsed < timeout + MARGIN, "{elapsed:?} instead of {timeout:?}");
    result
}

const STATEMENT_TIMEOUT: Duration = Duration::from_secs(2);

#[test]
fn calls_time_out_on_hung_backend() {
    let server = Server::shared();
    type Call = fn(&mut CatalogStore) -> Result<(), DbError>;
    let calls: [(Duration, Call); 4] = [
        (STATEMENT_TIMEOUT, |session| session.changes(Some(0), &mut || true).map(drop)),
        (Duration::from_millis(700), |session| {
            let batch = [declare("a", "{}")];
            session.store(&batch, Duration::from_millis(700))
        }),
        (Duration::from_millis(700), |session| {
            session.set_switch(PauseTarget::Ephemeral, true, Duration::from_millis(700))
        }),
        (Duration::from_millis(700), |session| session.probe_write(Duration::from_millis(700))),
    ];
    let database = server.database();
    for (timeout, call) in calls {
        let mut session = database.open();
        let pid = backend(&database);
        signal(pid, Signal::STOP);
        let reason = connection_error(within(timeout, || call(&mut session)));
        let expected = format!("did not respond within {} ms", timeout.as_millis());
        assert!(reason.contains(&expected), "{reason}");
        // After a timeout the session fails immediately.
        let again = session.changes(None, &mut || panic!("the session waits"));
        assert_eq!(connection_error(again), reason);
        // Other sessions are unaffected.
        assert!(declared(&mut database.open()).len() <= 1);
        drop(session);
        signal(pid, Signal::CONT);
        let sql = "SELECT count(*) FROM pg_stat_activity \
                   WHERE application_name = 'queen' AND datname = current_database()";
        eventually("the backend exits", || database.value(sql) == "0");
    }
}

#[test]
#[ignore = "slow"]
fn stalled_load_times_out() {
    let database = Server::shared().database();
    let mut session = database.open();
    let pid = backend(&database);
    signal(pid, Signal::STOP);
    let (mut calls, started_at) = (0, Instant::now());
    let loaded = within(Duration::from_secs(5), || {
        session.changes(None, &mut || {
            calls += 1;
            true
        })
    });
    connection_error(loaded);
    // The callback nominally runs every 50 ms; allow for machine load.
    assert!(calls >= 2, "{calls} in {:?}", started_at.elapsed());
    signal(pid, Signal::CONT);
}

#[test]
fn hung_postmaster_or_standby_times_out() {
    let server: Arc<Server> = Server::dedicated();
    let database = server.database();
    let mut session = database.open();
    signal(server.pid(), Signal::STOP);
    let options = ConnectOptions::parse(&database.settings()).expect("valid settings");
    let open = || Session::open(&options, &RULES, &mut || true);
    let reason = connection_error(within(STATEMENT_TIMEOUT, open));
    assert!(reason.contains("no response within 2000 ms"), "{reason}");
    assert_eq!(session.store(&[declare("a", "{}")], TIMEOUT), Ok(()));
    signal(server.pid(), Signal::CONT);
    assert_eq!(declared(&mut database.open()).len(), 1);

    // A commit that no synchronous standby confirms must not be reported as successful.
    let mut admin = server.client("postgres");
    let wait = "ALTER SYSTEM SET synchronous_standby_names = 'absent'";
    admin.batch_execute(wait).expect("set");
    admin.batch_execute("SELECT pg_reload_conf()").expect("read");
    eventually("the setting applies", || {
        database.value("SELECT current_setting('synchronous_standby_names')") == "absent"
    });
    // Commits wait only once the checkpointer has reloaded the setting too.
    database.run("CHECKPOINT");
    let mut session = database.open();
    let timeout = Duration::from_millis(1_000);
    let stored = within(timeout, || session.store(&[declare("b", "{}")], timeout));
    connection_error(stored);
    let wait = "ALTER SYSTEM RESET synchronous_standby_names";
    admin.batch_execute(wait).expect("set");
    admin.batch_execute("SELECT pg_reload_conf()").expect("read");

    // With the postmaster suspended too, even the cancel request hangs.
    let mut session = database.open();
    let pid = newest_backend(&database);
    signal(server.pid(), Signal::STOP);
    signal(pid, Signal::STOP);
    let timeout = Duration::from_millis(500);
    let stored = within(timeout, || session.store(&[declare("c", "{}")], timeout));
    connection_error(stored);
    signal(pid, Signal::CONT);
    signal(server.pid(), Signal::CONT);
    let mut session = database.open();
    assert_eq!(session.store(&[declare("c", "{}")], TIMEOUT), Ok(()));
}

fn newest_backend(database: &Database) -> u32 {
    let pid = "SELECT pid FROM pg_stat_activity WHERE application_name = 'queen' \
               AND datname = current_database() ORDER BY backend_start DESC LIMIT 1";
    database.value(pid).parse().expect("process id")
}

#[test]
fn open_waits_for_schema_lock() {
    let database = Server::shared().database();
    let mut other = database.client();
    // The advisory lock that guards schema creation.
    other
        .batch_execute("BEGIN; SELECT pg_advisory_xact_lock(x'00717565656e0001'::bit(64)::bigint)")
        .expect("acquire lock");
    std::thread::scope(|scope| {
        let opening = scope.spawn(|| database.try_open());
        let waits = "SELECT count(*) FROM pg_locks WHERE locktype = 'advisory' AND NOT granted \
                     AND database = (SELECT oid FROM pg_database WHERE datname = current_database())";
        eventually("the session waits for the schema lock", || database.value(waits) == "1");
        other.batch_execute("COMMIT").expect("release lock");
        let opened = opening.join().expect("join thread");
        opened.expect("open session");
    });
}

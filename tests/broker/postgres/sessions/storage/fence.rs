//! Terms, the barrier, engine time, and commits that no standby confirms.

use queen_durable::clock::CLOCK_CHECKPOINT_US;

use super::*;

#[test]
fn only_the_elected_broker_starts_a_term() {
    let (mut fixture, ids) = Fixture::with_partitions(1);
    let mut other = connect(&fixture.database);
    assert!(other.begin_term("b", &mut CommitTimeout::default(), &mut || true).unwrap().is_none());
    assert_eq!(other.commit(&append(ids[0], 0, 1)), Err(DbError::Fenced));
    fixture.append(ids[0], 1);
}

#[test]
fn barrier_fences_every_connection_of_earlier_terms() {
    for successor in ["a", "b"] {
        let (mut fixture, ids) = Fixture::with_partitions(1);
        let mut worker = fixture.worker().unwrap();
        assert!(lead(&fixture.database, successor).1.number > fixture.term.number);
        for writes in [append(ids[0], 0, 1), WriteSet::default()] {
            assert_eq!(fixture.storage.commit(&writes), Err(DbError::Fenced));
        }
        assert_eq!(
            worker.write("DELETE FROM queen.durable_partition", &[]).err(),
            Some(DbError::Fenced)
        );
        assert_eq!(fixture.worker().err(), Some(DbError::Fenced));
        assert_eq!(fixture.counts(), "1 1 0 0 0");
    }
}

#[test]
fn write_that_passed_the_check_neither_blocks_nor_outlives_the_barrier() {
    let (fixture, _) = Fixture::with_partitions(1);
    let mut frozen = fixture.database.client();
    let write = format!(
        "BEGIN; SELECT queen.check_term({}); DELETE FROM queen.durable_partition",
        fixture.term.number
    );
    frozen.batch_execute(&write).unwrap();
    lead(&fixture.database, "b");
    assert!(frozen.batch_execute("COMMIT").is_err());
    assert_eq!(fixture.counts(), "1 1 0 0 0");
}

#[test]
fn engine_time_continues_after_the_server_clock_is_set_back() {
    let (mut fixture, _) = Fixture::with_partitions(0);
    let server_us = fixture.database.value("SELECT queen.unix_us(now())");
    let engine_us = server_us.parse::<i64>().unwrap() + 3_600_000_000;
    fixture.commit(&WriteSet { clock_us: Some(engine_us), ..WriteSet::default() });
    let elapsed_us = lead(&fixture.database, "b").1.clock.now_us() - engine_us;
    assert!((CLOCK_CHECKPOINT_US..600_000_000).contains(&elapsed_us), "{elapsed_us}");
}

#[test]
#[ignore = "slow"]
fn nothing_succeeds_without_the_standby() {
    let (mut fixture, ids) = Fixture::on(Server::dedicated().database(), 2);
    let [mut cancelled, mut reader] = [(); 2].map(|()| fixture.worker().unwrap());
    fixture.database.run("ALTER SYSTEM SET synchronous_standby_names = 'absent'");
    fixture.database.run("SELECT pg_reload_conf()");
    // Commits succeed until the setting takes effect, then time out.
    let timed_out =
        (0..100_000).find_map(|offset| fixture.storage.commit(&append(ids[0], offset, 1)).err());
    assert!(timed_out.unwrap().outcome_unknown());

    // PostgreSQL reports a commit whose wait was cancelled as successful, with a warning.
    let commit = std::thread::spawn({
        let writes = append(ids[1], 0, 1);
        move || cancelled.commit(&writes)
    });
    crate::support::poll::eventually_within(
        std::time::Duration::from_secs(20),
        "the wait is cancelled",
        || {
            fixture.database.run(
                "SELECT pg_cancel_backend(pid) FROM pg_stat_activity WHERE wait_event = 'SyncRep'",
            );
            commit.is_finished()
        },
    );
    let error = commit.join().unwrap().unwrap_err();
    assert!(error.outcome_unknown() && error.to_string().contains("standby"), "{error}");

    fixture.storage = fixture.worker().unwrap();
    assert_eq!(fixture.partition(ids[1]).next_offset, 1, "the unreplicated row is visible");
    assert!(reader.commit(&WriteSet::default()).is_err(), "no reply may depend on it");
    assert!(fixture.storage.begin_term("a", &mut CommitTimeout::default(), &mut || true).is_err());
}

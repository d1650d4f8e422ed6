//! Failed commits, unreadable data, and admin writes that overlap other requests.

use std::assert_matches;

use super::*;
use crate::admin::{AdminContext, AdminOp, LockScope, Target};
use crate::cache::Load;
use queen_api::JsonResponse;
use queen_auth::Action;

pub(super) fn statement_error(retryable: bool) -> Result<(), DbError> {
    Err(DbError::Statement { reason: "injected".into(), retryable, sqlstate: None })
}

#[test]
fn failed_commit_leaves_no_trace() {
    warm_and_cold(|engine| {
        let waiting = engine.park(pop("q/other"));
        engine.commit_hook = |_| statement_error(true);
        let failed = engine.start(push("1"));
        assert!(engine.has_failed(failed));
        engine.commit_hook = |_| Ok(());
        assert_eq!(engine.push("1 other/2"), [queued(0), queued(0)]);
        assert_eq!(engine.received(waiting), ["2"]);
    });
}

#[test]
fn rejected_request_fails_alone() {
    warm_and_cold(|engine| {
        engine.commit_hook = |writes| {
            if writes.partitions.iter().any(|row| &*row.name == "bad") {
                statement_error(false)
            } else {
                Ok(())
            }
        };
        let requests = ["1", "2", "bad/x", "3", "4"].map(|path| engine.submit(push(path)));
        engine.run();
        assert!(engine.has_failed(requests[2]));
        assert_eq!(engine.pop(pop("q")), ["1", "2", "3", "4"]);
    });
}

#[test]
fn replies_without_writes_check_the_term() {
    let extend = Command::Extend(Extend { lease_id: "".into(), seconds: 1, ..Extend::default() });
    for command in [push("1"), Command::Pop(pop("q")), extend] {
        let mut engine = Harness::new(AMPLE_BYTES);
        engine.push("1");
        engine.pop(pop("q"));
        engine.commit_hook = |_| Err(DbError::Fenced);
        let request = engine.submit(command);
        engine.run_batch();
        assert!(!engine.is_done(request));
        assert_eq!(engine.scheduler.abort(&DbError::Fenced).len(), 1, "it can be rerouted");
    }
}

#[test]
fn unreadable_messages_are_reported_and_not_claimed() {
    type Damage = fn(&mut Harness, &mut Vec<u8>);
    let cases: [Damage; 3] = [
        |engine, _| engine.settings.cipher = PayloadCipher::new(&[2; 32]),
        |_, segment| segment.truncate(20),
        // Clears the flag that marks the payload as encrypted.
        |_, segment| segment[4] = 0,
    ];
    for damage in cases {
        warm_and_cold(|engine| {
            engine.configure(|options| options.encryption = Set(true));
            engine.push("a/secret");
            engine.configure(|options| options.encryption = Set(false));
            engine.push("b/plain");
            let intact = (engine.store.segments.clone(), engine.settings.clone());
            let mut payload = intact.0.values().next().unwrap().payload.to_vec();
            damage(engine, &mut payload);
            engine.store.segments.values_mut().next().unwrap().payload = payload.into();
            engine.restart();

            let long_poll = Pop { auto_ack: true, wait_ms: Some(1_000), ..pop("q") };
            assert_eq!(engine.pop(long_poll.clone()), ["plain"]);
            assert_matches!(
                engine.call(Command::Pop(long_poll)),
                Err(RequestError::UnreadablePayload { .. })
            );
            (engine.store.segments, engine.settings) = intact;
            engine.restart();
            assert_eq!(engine.pop(pop("q")), ["secret"]);
        });
    }
}

#[test]
fn missing_segment_is_not_skipped() {
    warm_and_cold(|engine| {
        for id in ["1", "2", "3"] {
            engine.push(id);
        }
        engine.store.segments.retain(|(_, offset), _| *offset != 1);
        engine.restart();
        assert_eq!(engine.pop(auto_ack(pop("q"))), ["1"]);
        assert!(engine.call(Command::Pop(pop("q"))).is_err());
    });
}

#[test]
fn pop_skips_a_bounded_number_of_unreadable_partitions() {
    let mut engine = Harness::new(AMPLE_BYTES);
    engine.fill(20, |n| format!("{n}/x"));
    engine.store.segments.values_mut().for_each(|row| row.payload.truncate(9));
    engine.push("last/ok");
    engine.restart();
    assert!(engine.call(Command::Pop(pop("q"))).is_err());
    assert_eq!(engine.pop(pop("q")), ["ok"]);
}

#[test]
fn replay_skips_unreadable_dead_letters() {
    warm_and_cold(|engine| {
        engine.dead_letter("1 2");
        engine.store.dead_letters.get_mut(&1).unwrap().record.truncate(9);
        assert!(engine.call(replay_all()).is_ok());
        assert_eq!(engine.pop(pop("q")), ["2"]);
        assert!(engine.call(replay_all()).is_err());
        assert_eq!(engine.store.dead_letters.len(), 1);
    });
}

/// An admin operation whose effect the test applies to the store itself.
#[derive(Debug)]
pub(super) struct Lock(pub(super) LockScope);

impl AdminOp for Lock {
    fn scope(&self) -> LockScope {
        self.0.clone()
    }

    fn permissions(&self) -> Vec<(Action, Target<'_>)> {
        Vec::new()
    }

    fn run(&self, _: &mut AdminContext<'_>) -> Result<JsonResponse, DbError> {
        Ok(JsonResponse::ok(&()))
    }
}

pub(super) fn lock_queue(name: &str) -> Command {
    Command::admin(Lock(LockScope::Queue(name.into())))
}

#[test]
fn admin_write_blocks_only_its_scope() {
    for scope in [LockScope::Queue("q".into()), LockScope::Group { name: "g".into(), queue: None }]
    {
        warm_and_cold(|engine| {
            engine.push("1");
            engine.pop(auto_ack(pop("q")));
            let waiting = engine.park(pop("q"));
            engine.submit(Command::admin(Lock(scope.clone())));
            engine.run_batch();
            let admin = std::mem::take(&mut engine.jobs);
            let blocked = engine.start(Command::Pop(pop("q/none")));
            engine.push("bystander/p/1");
            assert!(!engine.is_done(blocked));

            engine.store.groups.clear();
            engine.jobs = admin;
            engine.run();
            assert!(engine.is_done(blocked));
            assert_eq!(engine.received(waiting), ["1"], "the deleted group registers again");
        });
    }
}

#[test]
fn purge_delays_only_the_pushes_that_use_cursors_or_the_partition_row() {
    for (max_size, path, ttl_ms, waits) in [
        (0, "p/1", None, false),
        (0, "added/1", Some(1_000), false),
        (0, "with_ttl/1", Some(1_000), false),
        (0, "p/1", Some(1_000), true),
        (9, "p/1", None, true),
    ] {
        let mut engine = Harness::new(AMPLE_BYTES);
        let push_one = |path, ttl_ms| Command::Push(vec![PushItem { ttl_ms, ..item(path) }]);
        engine.configure(|changes| changes.max_size = crate::types::OptionChange::Set(max_size));
        engine.push("p/0");
        engine.call(push_one("with_ttl/0", Some(1_000))).unwrap();
        engine.submit(Command::admin(Lock(LockScope::Messages("q".into()))));
        let request = engine.submit(push_one(path, ttl_ms));
        engine.run_batch();
        assert!(!engine.is_done(request), "a later push must be newer than the purge");
        let purge = std::mem::take(&mut engine.jobs);
        engine.run();
        assert_eq!(engine.is_done(request), !waits, "{max_size} {path} {ttl_ms:?}");
        engine.jobs = purge;
        engine.run();
        assert!(engine.reply(request).is_ok());
    }
}

#[test]
fn load_that_overlaps_an_admin_write_is_repeated() {
    let mut engine = Harness::new(AMPLE_BYTES);
    engine.push("old");
    engine.restart();
    engine.submit(push("new"));
    engine.run_batch();
    let stale = engine.jobs.pop_front().unwrap().run(Ok(&mut engine.store));
    engine.store.queues.clear();
    engine.start(lock_queue("q"));
    engine.deliver(stale);
    engine.run();
    assert_eq!(engine.pop(pop("q")), ["new"]);
}

#[test]
fn cursor_load_that_overlaps_an_eviction_is_repeated() {
    let mut engine = Harness::new(0);
    let consume = |group: &str| Pop { group: group.into(), auto_ack: true, ..pop("q/p") };
    engine.push("1");
    engine.pop(consume("g"));
    engine.pop(consume("other"));
    engine.push("2");
    engine.pop(consume("other"));
    let cancelled = engine.submit(Command::Pop(Pop { wait_ms: Some(1), ..consume("g") }));
    (0..3).for_each(|_| _ = engine.run_once());
    let stale = engine.jobs.pop_front().unwrap().run(Ok(&mut engine.store));
    assert!(
        matches!(&stale, FinishedJob::Load(job, _) if matches!(job.loads[0], Load::Cursors(..)))
    );
    engine.submit(Command::Cancel { request_id: request_id(cancelled) });

    // With a TTL, the pop loads all cursors instead of waiting for its own.
    engine.configure(|options| options.max_wait_s = Set(60));
    assert_eq!(engine.pop(consume("g")), ["2"]);
    engine.configure(|options| options.max_wait_s = Set(0));
    engine.park(consume("other"));
    engine.deliver(stale);
    assert_eq!(engine.pop(consume("g")), NOTHING);
}

#[test]
fn partition_of_an_expired_queue_does_not_join_its_successor() {
    for is_ack in [true, false] {
        let mut engine = Harness::new(AMPLE_BYTES);

        engine.push("old");
        let old = engine.pop(pop("q")).remove(0);
        engine.restart();
        engine.ack(old.ack());
        // The partition's row stays, as it does for dead letters.
        engine.store.queues.clear();
        engine.store.groups.clear();
        engine.start(lock_queue("q"));
        engine.push("other/1");
        engine.start(lock_queue("q"));
        engine.start(if is_ack {
            Command::Ack(vec![old.ack()])
        } else {
            Command::Retention(RetentionStep::Idle(vec![old.retention_target(0)]))
        });
        assert_eq!(engine.push("2"), [queued(0)]);
        engine.restart();
        assert_eq!(engine.pop(pop("q")), ["1", "2"]);
    }
}

#[test]
fn admin_write_fails_with_the_commit_that_reserves_its_id() {
    let mut engine = Harness::new(AMPLE_BYTES);
    engine.commit_hook = |_| statement_error(true);
    let request = engine.start(Command::admin(Lock(LockScope::Cursors {
        queue: "q".into(),
        group: "g".into(),
        partition: None,
    })));
    assert!(engine.has_failed(request));
    assert_eq!(engine.commits, 1);
}

#[test]
fn locked_queue_does_not_block_its_namespace() {
    let mut engine = Harness::new(AMPLE_BYTES);
    engine.pop(pop("ns.*"));
    engine.push("ns.a/p/1 ns.b/p/2");
    engine.submit(lock_queue("ns.a"));
    engine.run_batch();
    engine.jobs.clear();
    assert_eq!(engine.pop(pop("ns.*")), ["2"]);
}

#[test]
#[ignore = "slow"]
fn missing_queue_survives_pops_of_many_partition_names() {
    let mut engine = Harness::new(AMPLE_BYTES);
    for index in 0..33_000 {
        engine.pop(pop(&format!("q/{index}")));
    }
    assert_eq!(engine.pop(pop("q")), NOTHING);
}

//! Large and cold data: the work is counted, and a bystander is served meanwhile.

use std::assert_matches;

use super::failures::Lock;
use super::*;
use crate::admin::LockScope;
use crate::cache::{JOB_CURSORS_MAX, Signal};
use crate::engine::waiters::Waiters;
use crate::storage::lease_id::{lease_scope, new_lease_id};
use crate::storage::{QueueName, Segment, SegmentContent};

const LARGE: usize = 100_000;

/// Runs a command while a client of another queue is served in every batch or the next.
fn beside_bystander(engine: &mut Harness, command: Command) -> Reply {
    engine.push("bystander/p/warm");
    let request = engine.submit(command);
    let mut served = 0;
    while !engine.is_done(request) {
        served += 1;
        let bystander = engine.submit(push(&format!("bystander/p/{served}")));
        engine.run_once();
        engine.run_batch();
        assert!(engine.is_done(bystander));
    }
    assert!(served > 1, "the command should have needed several steps");
    engine.reply(request).unwrap()
}

#[test]
#[ignore = "slow"]
fn unknown_acks_share_one_search_near_the_cursor() {
    let mut engine = Harness::new(AMPLE_BYTES);
    engine.fill(LARGE, |n| n.to_string());
    let delivered = engine.pop(pop("q")).remove(0);
    engine.restart();
    let ack = |n| Ack { transaction_id: format!("unknown-{n}").into(), ..delivered.ack() };
    let Reply::Acked(outcomes) =
        beside_bystander(&mut engine, Command::Ack((0..10_000).map(ack).collect()))
    else {
        panic!("expected ack outcomes")
    };
    assert!(outcomes.iter().all(|outcome| outcome.error == Some(AckError::Unresolved)));
    // The hashes of the whole partition have 8 bytes per message.
    assert!(engine.store.bytes_read < 7 * LARGE, "{}", engine.store.bytes_read);
}

#[test]
#[ignore = "slow"]
fn cold_dedup_is_exact_within_any_budget() {
    let mut engine = Harness::new(AMPLE_BYTES);
    engine.fill(LARGE, |n| n.to_string());
    engine.restart();
    beside_bystander(&mut engine, push("0"));
    let reads = engine.store.reads;
    engine.push("first");
    assert_eq!(engine.store.reads, reads, "the index rules out a new id");
    for (dedup_bytes, offset) in [1 << 20, 64 << 10, 0].into_iter().zip(LARGE as i64 + 1..) {
        engine.settings.cache.dedup_bytes = dedup_bytes;
        engine.restart();
        let statuses = engine.push(&format!("0 50000 99999 new-{offset}"));
        assert_eq!(statuses, [duplicate(0), duplicate(50_000), duplicate(99_999), queued(offset)]);
        assert!(engine.scheduler.cache.usage.bytes() < dedup_bytes + 4_096);
    }
}

#[test]
#[ignore = "slow"]
fn spool_replay_cost_is_independent_of_the_partition() {
    for dedup_window_s in [0, 3_600] {
        let mut engine = Harness::new(AMPLE_BYTES);
        engine.configure(|options| options.dedup_window_s = Set(dedup_window_s));
        engine.fill(LARGE, |n| n.to_string());
        engine.commit_hook = |_| Err(DbError::connection("lost"));
        let request =
            engine.start(Command::Push((0..1_000).map(|n| item(&format!("s{n}"))).collect()));
        let (request, RequestOutcome::Unknown(_)) = engine.outcomes.remove(&request).unwrap()
        else {
            panic!("expected an unknown outcome")
        };
        let Command::Push(items) = *request.command else { unreachable!() };
        engine.commit_hook = |_| Ok(());
        engine.restart();
        engine.call(spool_replay(&items)).unwrap();
        assert!(engine.store.bytes_read < 200 * items.len(), "{}", engine.store.bytes_read);
        assert_eq!(engine.push("next"), [queued(LARGE as i64 + 1_000)]);
    }
}

#[test]
#[ignore = "slow"]
fn replay_of_a_lost_commit_reads_only_the_end_of_the_partition() {
    let mut engine = Harness::new(AMPLE_BYTES);
    engine.fill(LARGE, |n| n.to_string());
    engine.push("retried");
    engine.restart();
    let end = LARGE as i64;
    let items = [("lost", end + 5), ("retried", end + 6)]
        .map(|(id, offset)| PushItem { planned_offset: Some(offset), ..item(id) });
    engine.call(spool_replay(&items)).unwrap();
    assert!(engine.store.bytes_read < LARGE * size_of::<u64>() / 2);
    assert_eq!(
        engine.push("lost retried next"),
        [duplicate(end + 1), duplicate(end), queued(end + 2)]
    );
}

#[test]
#[ignore = "slow"]
fn spool_step_is_stored_once() {
    warm_and_cold(|engine| {
        engine.configure(|options| {
            options.dedup_window_s = Set(0);
            options.max_size = Set(1);
        });
        engine.push("other");
        let items = [PushItem { planned_offset: Some(0), ..item("1") }, item("2")];
        engine.submit(spool_replay(&items));
        engine.start(spool_replay(&items));
        assert_eq!(engine.pop(pop("q")), ["other", "1", "2"]);
    });
}

#[test]
#[ignore = "slow"]
fn pops_are_capped_in_bytes() {
    for partitions in [1, 20] {
        let mut engine = Harness::new(0);
        let payload = bytes::Bytes::from(vec![b'1'; 4_000_000]);
        let items = (0..20).map(|n| PushItem {
            payload: payload.clone(),
            ..item(&format!("{}/{n}", n % partitions))
        });
        engine.start(Command::Push(items.collect()));
        for (pop_max_bytes, expected) in [(16 << 20, 4), (1, 1)] {
            engine.settings.pop_max_bytes = pop_max_bytes;
            engine.restart();
            assert_eq!(engine.pop(auto_ack(pop("q"))).len(), expected);
            assert!(engine.store.bytes_read < 24 << 20, "{}", engine.store.bytes_read);
        }
    }
}

/// Leases one message of 4 MiB in each partition, and empties the cache.
fn lease_large_messages(partitions: usize) -> (Harness, Vec<Message>) {
    let mut engine = Harness::new(0);
    engine.fill(partitions, |n| format!("{n}/x"));
    let leased = engine.pop(pop("q"));
    let large = Record { payload: vec![b'1'; 4 << 20].into(), ..leased[0].record.clone() };
    let segment = SegmentWriter::pack(&[large]);
    engine.store.segments.values_mut().for_each(|row| row.payload = segment.clone());
    engine.restart();
    (engine, leased)
}

fn reject(message: &Message) -> Ack {
    Ack { status: AckStatus::DeadLetter, ..message.ack() }
}

#[test]
#[ignore = "slow"]
fn acks_and_duplicates_do_not_read_large_payloads() {
    let (mut engine, leased) = lease_large_messages(100);
    let Ok(Reply::Acked(outcomes)) =
        engine.call(Command::Ack(leased.iter().map(Message::ack).collect()))
    else {
        panic!("expected ack outcomes")
    };
    assert!(outcomes.iter().all(|outcome| outcome.lease_released));
    assert_eq!(engine.push("7/x"), [duplicate(0)]);
    assert!(engine.store.bytes_read < 2 << 20, "{}", engine.store.bytes_read);
}

#[test]
#[ignore = "slow"]
fn excess_dead_letters_are_not_loaded() {
    let (mut engine, leased) = lease_large_messages(100);
    let result = engine.call(Command::Ack(leased.iter().map(reject).collect()));
    assert_matches!(result, Err(RequestError::DeadLettersTooLarge));
    assert!(engine.store.bytes_read < 160 << 20, "{}", engine.store.bytes_read);
    assert!(engine.store.dead_letters.is_empty());
}

#[test]
#[ignore = "slow"]
fn blocked_requests_pin_a_bounded_amount() {
    let (mut engine, leased) = lease_large_messages(30);
    engine.settings.cache.metadata_bytes = AMPLE_BYTES;
    engine.restart();
    let unknown = |message: &Message| Ack { transaction_id: "unknown".into(), ..message.ack() };
    engine.start(Command::Ack(leased.iter().map(unknown).collect()));
    engine.submit(Command::admin(Lock(LockScope::Queue("locked".into()))));
    engine.run_batch();
    let admin = std::mem::take(&mut engine.jobs);
    for message in &leased {
        // This caches the message, which the transaction reads before it waits for the lock.
        let segment = &engine.store.segments[&(message.partition_id, 0)];
        let payload = segment.payload.clone();
        let segment = Segment { range: 0..1, payload, content: SegmentContent::Plaintext };
        engine.scheduler.cache.insert_segment(message.partition_id, segment);
        let operations =
            vec![TransactionOp::Ack(reject(message)), TransactionOp::Push(item("locked/p/1"))];
        engine.start(Command::Transaction(Transaction { operations, ..Transaction::default() }));
    }
    let bytes = engine.scheduler.cache.usage.bytes();
    assert!((16 << 20..40 << 20).contains(&bytes), "{bytes}");
    engine.jobs = admin;
    engine.run();
    assert_eq!(engine.scheduler.abort(&DbError::Fenced).len(), 0, "a request is stuck");
}

#[test]
#[ignore = "slow"]
fn repeated_required_lease_is_checked_once() {
    let mut engine = Harness::new(AMPLE_BYTES);
    engine.fill(100, |n| format!("{n}/x"));
    let lease_id = engine.pop(pop("q"))[0].lease_id.unwrap();
    let required_leases = vec![lease_id.to_string().into(); 10_000];
    let work_before = engine.work;
    let reply = engine
        .call(Command::Transaction(Transaction { required_leases, ..Transaction::default() }));
    assert_matches!(reply, Ok(Reply::Transaction(outcome)) if outcome.result.is_ok());
    assert!(engine.work - work_before < 1_000, "{}", engine.work - work_before);
}

#[test]
#[ignore = "slow"]
fn scope_adds_no_work_for_invented_leases() {
    let mut engine = Harness::new(AMPLE_BYTES);
    engine.push("a");
    let origin = lease_scope(engine.pop(pop("q"))[0].lease_id.unwrap()).unwrap();
    let required_leases = (0..10_000).map(|_| new_lease_id(origin).to_string().into()).collect();
    let transaction = Transaction { required_leases, ..Transaction::default() };
    let claim = serde_json::json!({"durable": {"consume": ["q"]}});
    let [unscoped, scoped] = [None, queen_auth::Scope::parse(&claim, None).ok()].map(|scope| {
        engine.restart();
        engine.work = 0;
        let command = Command::Transaction(transaction.clone());
        let request = EngineRequest::new(request_id(1_000), engine.tenant, command);
        let scope = scope.map(std::sync::Arc::new);
        engine.scheduler.submit(EngineRequest { scope, ..request }, engine.now_us);
        engine.run();
        assert_matches!(engine.reply(1_000), Ok(Reply::Transaction(one)) if one.result.is_err());
        (engine.store.reads, engine.work)
    });
    assert!(scoped.0 == unscoped.0 && scoped.1 <= unscoped.1, "{scoped:?} {unscoped:?}");
}

#[test]
#[ignore = "slow"]
fn push_to_many_partitions_visits_each_waiting_group_once() {
    let mut waiters = Waiters::default();
    for group in 0..100 {
        waiters.insert(group, TenantId::DEFAULT, &of_group(group));
    }
    let queue = QueueName { tenant: TenantId::DEFAULT, name: "q".into() };
    let signals = (0..100).map(|n: u32| Signal::Queue {
        queue: queue.clone(),
        partition: Some(n.to_string().into()),
        group: None,
    });
    let mut woken = waiters.matching(signals);
    woken.sort_unstable();
    assert_eq!(woken, Vec::from_iter(0..100));
}

#[test]
#[ignore = "slow"]
fn round_trips_do_not_grow_with_cold_partitions() {
    let mut engine = Harness::new(AMPLE_BYTES);
    engine.fill(1_000, |n| format!("{n}/old"));
    for partitions in [1, 1_000] {
        engine.restart();
        let commits = engine.commits;
        for n in 0..partitions {
            engine.submit(push(&format!("{n}/new-{partitions}")));
        }
        engine.run();
        assert_eq!((engine.store.reads, engine.commits - commits), (3, 1));
    }
}

#[test]
#[ignore = "slow"]
fn wide_queue_works_within_the_cache_budget() {
    const BUDGET_BYTES: usize = 512 << 10;
    let mut engine = Harness::new(BUDGET_BYTES);
    engine.fill(20_000, |n| format!("{n}/x"));
    let mut partitions = std::collections::BTreeSet::new();
    while let batch @ [_, ..] = &engine.pop(auto_ack(pop("q")))[..] {
        assert!(batch.iter().all(|one| partitions.insert(one.partition_id)));
        assert!(engine.scheduler.cache.usage.bytes() <= 3 * BUDGET_BYTES);
    }
    assert_eq!(partitions.len(), 20_000);
}

#[test]
#[ignore = "slow"]
fn idle_state_adds_no_work() {
    let work_beside = |idle: usize| {
        let mut engine = Harness::new(AMPLE_BYTES);
        engine.fill(idle, |n| format!("ns.{n}/p/x ns.q/{n}/x"));
        while !engine.pop(pop("ns.*")).is_empty() {}
        for n in 0..idle {
            engine.park(Pop { group: n.to_string().into(), ..pop("ns.q/unused") });
            for target in
                [format!("ns.{n}"), format!("ns.q/{n}"), format!("other{n}.*"), "ns.*".into()]
            {
                engine.park(pop(&target));
            }
        }
        let before = (engine.work, engine.store.reads);
        engine.push("ns.q/active/1");
        assert_eq!(engine.scheduler.waiting_pops(), 5 * idle - 1);
        (engine.work - before.0, engine.store.reads - before.1)
    };
    assert_eq!(work_beside(2), work_beside(500));
}

/// A pop that registers a group at the end of the queue.
fn pop_from_end(group: &str) -> Pop {
    Pop { start: Some(StartPosition::New), ..of_group(group) }
}

/// Returns an engine with 200 partitions, in which `g` and 199 other groups have consumed everything.
fn with_idle_groups() -> Harness {
    let mut engine = Harness::new(AMPLE_BYTES);
    engine.fill(200, |n| format!("{n}/old"));
    for group in (1..200).map(|n| n.to_string()).chain(["g".into()]) {
        engine.pop(pop_from_end(&group));
    }
    engine
}

#[test]
#[ignore = "slow"]
fn cursors_of_idle_groups_are_not_read() {
    let mut engine = with_idle_groups();
    engine.restart();
    engine.fill(200, |n| format!("{n}/new"));
    assert_eq!(engine.store.cursors_read, 0);
    let leased = [engine.pop(pop("q")), engine.pop(pop("q"))].concat();
    assert_eq!((leased.len(), engine.store.cursors_read), (200, 200));
    engine.restart();
    engine.start(Command::Ack(leased.iter().map(Message::ack).collect()));
    assert_eq!(engine.store.cursors_read, 200);
    engine.advance(LEASE_MS);
    assert_eq!(engine.pop(pop("q")), NOTHING);
}

#[test]
#[ignore = "slow"]
fn cursors_of_a_limited_queue_are_read_in_bounded_steps() {
    let mut engine = with_idle_groups();
    engine.configure(|options| options.max_size = Set(201));
    engine.restart();
    engine.fill(200, |n| format!("{n}/new"));
    assert_eq!(engine.store.cursors_read, 0);
    let leased = [engine.pop(pop("q")), engine.pop(pop("q"))].concat();
    engine.restart();
    engine.push("0/last");
    let request = engine.submit(Command::Ack(leased.iter().map(Message::ack).collect()));
    let mut total = 0;
    while !engine.is_done(request) {
        engine.run_once();
        let read = std::mem::take(&mut engine.store.cursors_read);
        assert!(read <= JOB_CURSORS_MAX + 200, "{read}");
        total += read;
    }
    assert_eq!(total, 200 * 200);
    assert!(engine.call(push("0/excess")).is_err(), "the idle groups have a backlog");
}

#[test]
#[ignore = "slow"]
fn ready_sets_survive_unrelated_changes() {
    let mut engine = Harness::new(AMPLE_BYTES);
    let cursors = |group: &str, partition: Option<&str>| LockScope::Cursors {
        queue: "q".into(),
        group: group.into(),
        partition: partition.map(Into::into),
    };
    engine.fill(2_000, |n| format!("{n}/old"));
    engine.restart();
    assert_eq!(engine.pop(pop_from_end("g")), NOTHING);
    // The leases need more deadlines than are kept exactly.
    engine.fill(1_500, |n| format!("{n}/leased"));
    let drain = |engine: &mut Harness| (0..20).map(|_| engine.pop(pop("q")).len()).sum::<usize>();
    assert_eq!(drain(&mut engine), 1_500);
    engine.push("1999/pending");
    assert_eq!(engine.pop(pop_from_end("other")), NOTHING);
    for scope in [
        cursors("other", None),
        LockScope::Group { name: "other".into(), queue: None },
        LockScope::StreamQuery { name: "query".into(), source: "q".into() },
    ] {
        engine.start(Command::admin(Lock(scope)));
    }
    let seek = |engine: &mut Harness, name: &str, scope| {
        let mut partitions = engine.store.partitions.values();
        let id = partitions.find(|row| *row.name == *name).unwrap().id;
        engine.store.cursors.retain(|key, _| key.0 != id);
        engine.start(Command::admin(Lock(scope)));
    };
    seek(&mut engine, "1600", cursors("g", Some("1600")));
    let consume = || auto_ack(pop("q"));
    assert_eq!(engine.pop(consume()), ["old", "pending"]);
    engine.advance(LEASE_MS + 250);
    assert_eq!(drain(&mut engine), 1_500);
    assert_eq!(engine.store.pages_scanned, 0);

    seek(&mut engine, "1700", cursors("g", None));
    assert_eq!(engine.pop(consume()), ["old"]);
}

#[test]
#[ignore = "slow"]
fn pop_takes_new_messages_before_the_scan_ends() {
    let mut engine = Harness::new(AMPLE_BYTES);
    engine.fill(5_000, |n| format!("{n}/old"));
    engine.pop(pop_from_end("g"));
    engine.restart();
    engine.push("999/new");
    assert_eq!(engine.pop(pop("q")), ["new"]);
    assert!(engine.store.pages_scanned <= 2, "{}", engine.store.pages_scanned);
}

#[test]
#[ignore = "slow"]
fn long_poll_expires_messages_in_bounded_steps() {
    let mut engine = Harness::new(AMPLE_BYTES);
    engine.configure(|options| options.max_wait_s = Set(60));
    engine.fill(20_000, |n| n.to_string());
    engine.advance(61_000);
    engine.push("fresh");
    // Without the expiry scan, the pop takes one step per tick.
    engine.commit_us = |_| 50_000;
    let long_poll = Pop { wait_ms: Some(60_000), ..pop("q") };
    assert_eq!(messages(beside_bystander(&mut engine, Command::Pop(long_poll))), ["fresh"]);
    assert_eq!(engine.store.dead_letters.len(), 20_000);
    assert!(engine.batch_work_max < 16_384);
}

#[test]
#[ignore = "slow"]
fn segments_fit_in_a_database_page() {
    let mut engine = Harness::new(AMPLE_BYTES);
    engine.fill(1_000, |n| n.to_string());
    let mut sizes = engine.store.segments.values().map(|row| row.payload.len() + row.hashes.len());
    assert!(sizes.len() < 10 && sizes.all(|bytes| bytes <= 8_080));
}

#[test]
#[ignore = "slow"]
fn delayed_partitions_beyond_the_exact_deadlines_are_delivered() {
    let mut engine = Harness::new(AMPLE_BYTES);
    engine.configure(|options| options.delay_s = Set(10));
    engine.fill(3_000, |index| format!("{index}/m"));
    let before = engine.scheduler.cache.usage.bytes();
    assert_eq!(engine.pop(pop("q")), NOTHING);
    assert!(engine.scheduler.cache.usage.bytes() - before < 150_000);
    engine.advance(10_250);
    let delivered: usize = (0..31).map(|_| engine.pop(pop("q")).len()).sum();
    assert_eq!(delivered, 3_000);
}

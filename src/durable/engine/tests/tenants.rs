//! A tenant that sends large or many requests leaves room for the others.

use std::assert_matches;

use super::failures::Lock;
use super::*;
use crate::admin::LockScope;
use crate::engine::InboxBudget;
use crate::engine::budget::EngineBudget;
use crate::storage::lease_id::{lease_scope, new_lease_id};

const BUSY: TenantId = TenantId::from_u128(10);
const OTHER: TenantId = TenantId::from_u128(11);

fn with_tenancy() -> Harness {
    let mut engine = Harness::new(AMPLE_BYTES);
    engine.settings.has_tenancy = true;
    engine.restart();
    for tenant in [OTHER, BUSY] {
        engine.tenant = tenant;
        engine.push("first");
    }
    engine
}

fn is_overloaded(engine: &Harness, request: u64) -> bool {
    matches!(
        engine.outcomes.get(&request),
        Some((_, RequestOutcome::Done(Some(Err(RequestError::Overloaded { .. })))))
    )
}

#[test]
fn many_labels_restart_only_the_idle_periods_of_their_tenant() {
    let mut engine = with_tenancy();
    engine.advance(1_000);
    let flooded_us = engine.now_us;
    (0..4_100).for_each(|n| _ = engine.submit(Command::Pop(pop(&format!("{n}.*")))));
    engine.run();
    for queue in engine.store.queues.values() {
        let used_us = engine.scheduler.cache.activity.last_used_us(queue);
        assert_eq!(used_us >= flooded_us, queue.tenant == BUSY);
    }
}

#[test]
fn small_requests_do_not_wait_for_another_backlog() {
    let mut engine = with_tenancy();
    for request in 0..10 {
        let items = (0..9_000).map(|n| item(&format!("{request}-{n}")));
        engine.submit(Command::Push(items.collect()));
    }
    engine.tenant = OTHER;
    let small = Vec::from_iter((0..100).map(|n| engine.submit(push(&n.to_string()))));
    engine.run_batch();
    engine.run_batch();
    assert!(small.iter().all(|&request| engine.is_done(request)));
}

#[test]
fn blocked_requests_leave_room_for_other_tenants() {
    let mut engine = with_tenancy();
    // Requests for queues that are not cached, whose loads are never run.
    for step in 0..17 {
        (0..1_000).for_each(|n| _ = engine.submit(push(&format!("{step}-{n}/p/x"))));
        engine.run_batch();
    }
    assert!(is_overloaded(&engine, engine.requests));
    assert!(
        engine
            .jobs
            .drain(..)
            .all(|job| matches!(job, EngineJob::Load(job) if job.tenant == Some(BUSY)))
    );
    engine.tenant = OTHER;
    assert_eq!(engine.push("uncached/p/x"), [queued(0)]);
}

#[test]
fn long_polls_leave_room_for_other_tenants() {
    let mut engine = with_tenancy();
    engine.scheduler.long_poll_budget = EngineBudget::new(8, true);
    let waiting = [(); 4].map(|()| engine.park(pop("empty")));
    let excess = engine.start(Command::Pop(Pop { wait_ms: Some(1_000), ..pop("empty") }));
    assert!(is_overloaded(&engine, excess));
    engine.submit(Command::Cancel { request_id: request_id(waiting[0]) });
    engine.park(pop("empty"));
    engine.tenant = OTHER;
    engine.park(pop("empty"));
}

#[test]
fn inbox_leaves_room_for_other_tenants() {
    let ack = Ack {
        partition_id: None,
        transaction_id: "".into(),
        status: AckStatus::Completed,
        group: "g".into(),
        lease_id: None,
        error: Some("e".repeat(4 << 20).into()),
        default_retry_limit: None,
    };
    // The slots limit small requests, and the memory limits large ones.
    for (acks, expected) in [(vec![], 2_048), (vec![ack], 31)] {
        let limits = InboxBudget::new(1, true, 256 << 20);
        let admit = |tenant| {
            limits.admit(0, EngineRequest::new(RequestId::NONE, tenant, Command::Ack(acks.clone())))
        };
        let mut admitted = Vec::from_iter(std::iter::from_fn(|| admit(BUSY)));
        assert_eq!(admitted.len(), expected);
        assert!(admit(OTHER).is_some());
        admitted.pop();
        assert!(admit(BUSY).is_some());
    }
}

#[test]
fn foreign_leases_take_one_read_and_stay_valid() {
    let mut engine = with_tenancy();
    engine.tenant = OTHER;
    let lease_id = engine.pop(pop("q"))[0].lease_id.unwrap();
    engine.restart();
    engine.tenant = BUSY;
    let invented = (1..10_000).map(|_| new_lease_id(lease_scope(lease_id).unwrap()));
    let required_leases = [lease_id].into_iter().chain(invented).map(|id| id.to_string().into());
    let transaction =
        Transaction { required_leases: required_leases.collect(), ..Transaction::default() };
    let Ok(Reply::Transaction(outcome)) = engine.call(Command::Transaction(transaction)) else {
        panic!("the transaction was rejected")
    };
    assert_matches!(outcome.result, Err(RollbackReason::Lease { .. }));
    assert_eq!(engine.store.reads, 1);

    engine.tenant = OTHER;
    let extend = Extend { lease_id: lease_id.to_string().into(), seconds: 1, ..Extend::default() };
    let reply = engine.call(Command::Extend(extend));
    assert_matches!(
        reply,
        Ok(Reply::Extended(Extended { partitions, .. })) if partitions.len() == 1
    );
}

#[test]
fn deleting_a_group_keeps_the_loads_of_other_tenants() {
    let mut engine = with_tenancy();
    engine.tenant = OTHER;
    let request = engine.submit(push("uncached/p/x"));
    engine.run_batch();
    let loaded = engine.jobs.pop_front().unwrap().run(Ok(&mut engine.store));
    engine.tenant = BUSY;
    engine.start(Command::admin(Lock(LockScope::Group { name: "g".into(), queue: None })));
    engine.deliver(loaded);
    engine.run_batch();
    assert!(engine.is_done(request));
}

#[test]
fn streaming_through_partitions_keeps_the_entries_of_other_tenants() {
    const BUDGET_BYTES: usize = 64 << 10;
    for has_tenancy in [true, false] {
        let mut engine = Harness::new(BUDGET_BYTES);
        engine.settings.has_tenancy = has_tenancy;
        engine.restart();
        engine.tenant = OTHER;
        engine.pop(pop("q"));
        engine.push("a/1 b/2");
        engine.tenant = BUSY;
        engine.fill(2_000, |n| format!("{n}/x"));
        assert!(engine.scheduler.cache.usage.bytes() <= 3 * BUDGET_BYTES);

        engine.tenant = OTHER;
        engine.store.reads = 0;
        assert_eq!(engine.push("a/1"), [duplicate(0)]);
        assert_eq!(engine.pop(pop("q/b")), ["2"]);
        assert_eq!(engine.store.reads == 0, has_tenancy);
    }
}

/// Expires a backlog of one tenant and a later message of another. Returns the number of messages
/// that had expired when that message did.
fn expired_before_other_tenant(has_tenancy: bool, partitions: usize) -> usize {
    const BACKLOG: usize = 4_000;
    let mut engine = Harness::new(AMPLE_BYTES);
    engine.settings.has_tenancy = has_tenancy;
    engine.restart();
    engine.tenant = BUSY;
    engine.configure(|options| options.message_ttl_ms = Set(1_000));
    engine.fill(BACKLOG, |n| format!("{}/{n}", n % partitions));
    engine.tenant = OTHER;
    // In this order, the message gets its check when the first step is already running.
    engine.push("other");
    engine.configure(|options| options.message_ttl_ms = Set(2_000));
    engine.now_us += 10_000_000;
    engine.commit_us = |_| 200_000;
    engine.tickers = Ticker::all(&engine.settings).into();
    while !engine.store.dead_letters.values().any(|row| &*row.transaction_id == "other") {
        let has_work = engine.run_once();
        assert!(has_work || engine.store.dead_letters.len() > BACKLOG);
    }
    let count = engine.store.dead_letters.len();
    engine.run();
    assert_eq!(engine.store.dead_letters.len(), BACKLOG + 1);
    count
}

#[test]
fn expiry_does_not_wait_for_another_backlog() {
    // Many short checks, and a few long ones.
    for partitions in [4_000, 12] {
        let counts = [true, false].map(|tenancy| expired_before_other_tenant(tenancy, partitions));
        assert!(counts[0] < 3_000 && counts[1] > 3_000, "{partitions} partitions: {counts:?}");
    }
}

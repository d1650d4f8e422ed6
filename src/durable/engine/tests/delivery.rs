//! The rules of delivery hold whether or not the data is cached.

use std::assert_matches;

use super::*;

#[test]
fn delivers_in_order_and_once() {
    warm_and_cold(|engine| {
        assert_eq!(engine.push("a/1 a/2 b/3"), [0, 1, 0].map(queued));
        let messages = engine.pop(pop("q"));
        assert_eq!(messages, ["1", "2", "3"]);
        engine.restart();
        assert_eq!(engine.pop(pop("q")), NOTHING, "the lease survives a takeover");
        for message in &messages {
            assert_eq!(engine.ack(message.ack()).error, None);
        }
        assert!(engine.ack(Ack { lease_id: None, ..messages[0].ack() }).noop);
        engine.advance(LEASE_MS);
        assert_eq!(engine.pop(pop("q")), NOTHING);
    });
}

#[test]
fn ids_sort_in_offset_order() {
    warm_and_cold(|engine| {
        for round in 0..3 {
            engine.fill(10, |n| format!("a{round}-{n}"));
            engine.fill(10, |n| format!("b{round}-{n}"));
            engine.restart();
        }
        let messages = engine.pop(pop("q"));
        assert_eq!(messages.len(), 60);
        assert!(
            messages.is_sorted_by_key(|one| (one.record.created_us / 1_000, one.record.message_id))
        );
    });
}

#[test]
fn deduplicates_within_the_window() {
    warm_and_cold(|engine| {
        engine.configure(|options| options.dedup_window_s = Set(10));
        assert_eq!(engine.push("1 2 1 other/1"), [queued(0), queued(1), duplicate(0), queued(0)]);
        engine.restart();
        assert_eq!(engine.push("2 3"), [duplicate(1), queued(2)]);
        engine.advance(10_001);
        assert_eq!(engine.push("1"), [queued(3)]);
        engine.configure(|options| options.dedup_window_s = Set(0));
        assert_eq!(engine.push("1 4"), [queued(4), queued(5)]);
        engine.configure(|options| options.dedup_window_s = Set(60));
        assert_eq!(engine.push("2 4"), [duplicate(1), duplicate(5)]);
    });
}

#[test]
fn push_wakes_long_poll_in_same_commit() {
    let mut engine = Harness::new(AMPLE_BYTES);
    let waiting = engine.park(pop("q"));
    let commits = engine.commits;
    engine.push("1");
    assert_eq!(engine.received(waiting), ["1"]);
    assert_eq!(engine.commits, commits + 1);
}

#[test]
fn ended_long_poll_times_out_alone() {
    warm_and_cold(|engine| {
        let [ended, other] = [(); 2].map(|()| engine.park(pop("q")));
        for _ in 0..2 {
            engine.start(Command::EndWait { request_id: request_id(ended) });
        }
        assert_eq!(engine.received(ended), NOTHING);
        assert!(!engine.is_done(other));

        // A pop that has not been planned yet still takes the messages that are ready.
        engine.push("ready/p/1");
        let unplanned = engine.submit(Command::Pop(Pop { wait_ms: Some(60_000), ..pop("ready") }));
        engine.start(Command::EndWait { request_id: request_id(unplanned) });
        assert_eq!(engine.received(unplanned), ["1"]);
    });
}

#[test]
fn long_poll_that_is_ended_late_takes_no_messages() {
    warm_and_cold(|engine| {
        engine.configure(|options| options.min_pop_wait_ms = Set(10_000));
        engine.push("1");
        for (waited_ms, count) in [(501, 0), (500, 1)] {
            let filling = engine.park(Pop { batch: 2, auto_ack: true, ..pop("q") });
            engine.advance(waited_ms);
            engine.start(Command::EndWait { request_id: request_id(filling) });
            assert_eq!(engine.received(filling).len(), count);
        }
    });
}

#[test]
fn long_poll_is_ended_late_even_if_both_commands_arrive_together() {
    warm_and_cold(|engine| {
        engine.push("1");
        engine.requests += 1;
        let delayed = engine.requests;
        let command = Command::Pop(Pop { wait_ms: Some(60_000), auto_ack: true, ..pop("q") });
        let mut request = EngineRequest::new(request_id(delayed), engine.tenant, command);
        request.sent_at -= Duration::from_secs(1);
        engine.scheduler.submit(request, engine.now_us);
        engine.start(Command::EndWait { request_id: request_id(delayed) });
        assert_eq!(engine.received(delayed), NOTHING);
    });
}

#[test]
fn long_polls_are_served_oldest_first() {
    for target in ["ns.q", "ns.q/p", "ns.*"] {
        warm_and_cold(|engine| {
            let pop = Pop { lease_s: Some(1), start: Some(StartPosition::New), ..pop(target) };
            let [cancelled, first, second, last] = [(); 4].map(|()| engine.park(pop.clone()));
            engine.start(Command::Cancel { request_id: request_id(cancelled) });
            engine.push("ns.q/p/1");
            assert_eq!(engine.received(first), ["1"]);
            assert!(!engine.is_done(second));
            engine.advance(1_000);
            let redelivered = engine.received(second).remove(0);
            assert_eq!(redelivered.attempt, 2);
            engine.ack(redelivered.ack());
            engine.advance(60_000);
            assert_eq!(engine.received(last), NOTHING);
            assert!(!engine.is_done(cancelled));
            assert_eq!(engine.scheduler.next_deadline_us(), None, "no timer is left behind");
        });
    }
}

#[test]
fn queues_and_partitions_are_served_in_rotation() {
    for (target, busy, quiet) in [("ns.*", "ns.a/p", "ns.b/p"), ("q", "a", "b")] {
        let mut engine = Harness::new(AMPLE_BYTES);
        engine.fill(10, |n| format!("{busy}/{n}"));
        engine.push(&format!("{quiet}/rare"));
        let one = Pop { batch: 1, auto_ack: true, ..pop(target) };
        assert_eq!([(); 3].map(|()| engine.pop(one.clone()).remove(0)), ["0", "rare", "1"]);
    }
}

#[test]
fn new_group_skips_existing_messages() {
    warm_and_cold(|engine| {
        engine.push("a/1 b/2");
        let waiting = engine.park(Pop { start: Some(StartPosition::New), ..pop("q") });
        engine.push("a/3");
        assert_eq!(engine.received(waiting), ["3"]);
    });
}

fn extend(engine: &mut Harness, lease_id: &str) -> usize {
    match engine.call(Command::Extend(Extend {
        lease_id: lease_id.into(),
        seconds: 1_000,
        ..Extend::default()
    })) {
        Ok(Reply::Extended(extended)) => extended.partitions.len(),
        other => panic!("{other:?}"),
    }
}

#[test]
fn lease_operations_cover_all_queues_of_the_tenant() {
    warm_and_cold(|engine| {
        engine.push("ns.a/p/1 ns.b/p/2");
        let lease_id = engine.pop(pop("ns.*"))[0].lease_id.unwrap();
        let own = std::mem::replace(&mut engine.tenant, TenantId::from_u128(7));
        assert_eq!(extend(engine, &lease_id.to_string()), 0);

        engine.tenant = own;
        assert_eq!(extend(engine, "malformed") + extend(engine, &Uuid::new_v4().to_string()), 0);

        engine.restart();
        assert_eq!(engine.pop(pop("ns.a")), NOTHING);
        assert_eq!(extend(engine, &lease_id.to_string()), 2);
        engine.advance(LEASE_MS);
        assert_eq!(engine.pop(pop("ns.*")), NOTHING);
        // The shard does not know the tenant of an undelivered response.
        engine.tenant = TenantId::from_u128(7);
        engine.start(Command::Release { lease_id });
        engine.tenant = own;
        assert_eq!(Vec::from_iter(engine.pop(pop("ns.*")).iter().map(|one| one.attempt)), [1, 1]);
    });
}

#[test]
fn transaction_is_atomic() {
    warm_and_cold(|engine| {
        engine.configure(|options| options.max_size = Set(1));
        engine.push("1");
        let ack = engine.pop(pop("q"))[0].ack();
        let lease = ack.lease_id.clone().unwrap();
        let mut run = |path: &str, leases: &[&str]| {
            let operations = vec![TransactionOp::Push(item(path)), TransactionOp::Ack(ack.clone())];
            let required_leases = leases.iter().map(|&id| id.into()).collect();
            match engine.call(Command::Transaction(Transaction {
                operations,
                required_leases,
                ..Transaction::default()
            })) {
                Ok(Reply::Transaction(outcome)) => outcome.result,
                other => panic!("{other:?}"),
            }
        };
        assert_matches!(run("x", &[&lease, "unknown"]), Err(RollbackReason::Lease { .. }));
        assert_matches!(run("1", &[]), Err(RollbackReason::Duplicate { index: 0, .. }));
        assert!(run("2", &[&lease]).is_ok(), "the ack makes space for the push");
        assert_matches!(run("y", &[]), Err(RollbackReason::Ack { index: 1, .. }));
        assert_eq!(engine.pop(pop("q")), ["2"]);
    });
}

#[test]
fn max_size_distinguishes_full_from_oversized() {
    warm_and_cold(|engine| {
        engine.configure(|options| options.max_size = Set(2));
        assert_matches!(engine.call(push("1 2 3")), Err(RequestError::PushTooLarge { .. }));
        engine.push("a/1 b/2 b/2");
        assert_matches!(engine.call(push("3")), Err(RequestError::QueueFull { .. }));
        engine.pop(auto_ack(pop("q/a")));
        assert_eq!(engine.push("b/2 3"), [duplicate(0), queued(0)]);
    });
}

#[test]
fn min_wait_ends_at_a_full_batch_or_a_deadline() {
    warm_and_cold(|engine| {
        engine.configure(|options| options.min_pop_wait_ms = Set(500));
        let pair = |target| Pop { batch: 2, auto_ack: true, ..pop(target) };
        let filling = engine.park(pair("q/p"));
        let single = engine.park(Pop { batch: 1, ..pair("q/p") });
        engine.push("1 other/x");
        assert_eq!(engine.received(single), ["1"], "a filling pop does not block others");
        engine.push("2");
        assert!(!engine.is_done(filling), "other partitions do not count");
        engine.push("3");
        assert_eq!(engine.received(filling), ["2", "3"]);
        for (wait_ms, held_ms) in [(60_000, 500), (100, 100)] {
            let filling = engine.park(Pop { wait_ms: Some(wait_ms), ..pair("q") });
            engine.advance(held_ms - 1);
            assert!(!engine.is_done(filling));
            engine.advance(1);
            assert_eq!(engine.received(filling).len(), 1);
            engine.push("4");
        }
    });
}

#[test]
fn delay_ends_on_time_or_when_removed() {
    warm_and_cold(|engine| {
        engine.configure(|options| options.delay_s = Set(10));
        engine.push("1");
        let [first, second] = [(); 2].map(|()| engine.park(auto_ack(pop("q"))));
        engine.advance(9_999);
        engine.push("2");
        assert!(!engine.is_done(first));
        engine.advance(1);
        assert_eq!(engine.received(first), ["1"]);
        engine.configure(|options| options.delay_s = Set(0));
        assert_eq!(engine.received(second), ["2"]);
    });
}

#[test]
fn retention_is_checked_against_the_cache() {
    warm_and_cold(|engine| {
        engine.push("1");
        engine.push("2");
        let consume = |group| auto_ack(of_group(group));
        let first = engine.pop(consume("g")).remove(0);
        engine.store.segments.pop_first();
        engine.start(Command::Retention(RetentionStep::Trimmed(vec![first.retention_target(1)])));
        let leased = engine.pop(of_group("late"));
        assert_eq!(leased, ["2"]);

        let remove =
            |end| Command::Retention(RetentionStep::Idle(vec![first.retention_target(end)]));
        engine.start(remove(2));
        engine.ack(Ack { group: "late".into(), ..leased[0].ack() });
        engine.start(remove(1));
        assert_eq!(engine.store.partitions.len(), 1, "it was in use both times");
        engine.start(remove(2));
        assert_eq!(engine.push("3"), [queued(0)]);
        assert_eq!(engine.pop(consume("g")), ["3"]);
    });
}

#[test]
fn concurrent_replays_move_dead_letters_once_and_in_order() {
    warm_and_cold(|engine| {
        engine.dead_letter("1 2 3");
        engine.advance(5_000);
        engine.configure(|options| options.max_size = Set(1));
        engine.push("fills-it");
        assert!(engine.call(replay_all()).is_err());
        engine.pop(auto_ack(pop("q")));
        engine.configure(|options| options.max_size = Set(0));
        let waiting = engine.park(pop("q"));
        engine.submit(replay_all());
        engine.start(replay_all());
        let replayed = engine.received(waiting);
        assert_eq!(replayed, ["1", "2", "3"]);
        assert_eq!(replayed[0].record.transaction_id, "dlq:1");
        assert_eq!(replayed[0].record.created_us, engine.now_us);
        assert_eq!(engine.push("4"), [queued(7)]);
    });
}

#[test]
fn replay_can_redirect_and_deduplicates() {
    warm_and_cold(|engine| {
        engine.dead_letter("1 2");
        engine.push("other/x/dlq:1");
        for id in [Some(1), Some(2)] {
            let replay = Replay::ById {
                raw_id: "".into(),
                id,
                queue: Some("other".into()),
                partition: Some("x".into()),
            };
            engine.call(Command::Replay(Box::new(replay))).unwrap();
        }
        assert_eq!(engine.pop(pop("other/x")), ["dlq:1", "2"]);
        assert!(engine.store.dead_letters.is_empty());
    });
}

//! An ack with its lease names one message, and a transaction settles the messages that it
//! completes. Both hold whether or not the data is cached.

use super::*;

/// Turns deduplication off, and pushes one message per id.
fn push_repeats(engine: &mut Harness, ids: &str) {
    engine.configure(|options| options.dedup_window_s = Set(0));
    engine.push(ids);
}

#[test]
fn leased_batch_ends_before_a_repeated_id() {
    warm_and_cold(|engine| {
        push_repeats(engine, "a b");
        engine.push("c a b b other/a");
        assert_eq!(engine.pop(auto_ack(of_group("h"))).len(), 7);
        assert_eq!(engine.pop(pop("q/other")), ["a"]);
        for expected in [&["a", "b", "c"][..], &["a", "b"], &["b"]] {
            let messages = engine.pop(pop("q"));
            assert_eq!(messages, expected);
            assert!(engine.ack(messages.last().unwrap().ack()).lease_released);
        }
        assert_eq!(engine.pop(pop("q")), NOTHING);
    });
}

#[test]
fn id_can_repeat_after_the_dedup_window() {
    warm_and_cold(|engine| {
        engine.configure(|options| options.dedup_window_s = Set(1));
        engine.push("a");
        engine.advance(1_001);
        engine.push("a");
        assert_eq!(engine.pop(pop("q")), ["a"]);
    });
}

#[test]
fn batch_with_a_repeated_id_does_not_wait_to_fill() {
    warm_and_cold(|engine| {
        push_repeats(engine, "a a");
        engine.configure(|options| options.min_pop_wait_ms = Set(500));
        assert_eq!(engine.pop(Pop { wait_ms: Some(1_000), ..pop("q") }), ["a"]);
    });
}

#[test]
fn resent_ack_is_a_noop_despite_later_messages_with_its_id() {
    for dedup_window_s in [0, 1] {
        warm_and_cold(|engine| {
            push_repeats(engine, "a b a c");
            let messages = engine.pop(pop("q"));
            engine.fill(600, |_| "a".to_owned());
            engine.configure(|options| options.dedup_window_s = Set(dedup_window_s));
            engine.push("indexed");
            assert!(!engine.ack(messages[0].ack()).noop);
            let other = |id: &str| Ack { transaction_id: id.into(), ..messages[0].ack() };
            for _ in 0..2 {
                assert!(engine.ack(messages[0].ack()).noop);
                let failed = Ack { status: AckStatus::Failed, ..messages[0].ack() };
                assert_eq!(engine.ack(failed).error, Some(AckError::Committed));
                assert_eq!(engine.ack(other("c")).error, Some(AckError::NotDelivered));
                assert_eq!(engine.ack(other("d")).error, Some(AckError::Unresolved));
                engine.restart();
            }
        });
    }
}

#[test]
fn ack_does_not_name_an_expired_message_with_the_same_id() {
    warm_and_cold(|engine| {
        push_repeats(engine, "a");
        let expiring = PushItem { ttl_ms: Some(100), ..item("b") };
        engine.call(Command::Push(vec![expiring, item("c"), item("b")])).unwrap();
        engine.advance(200);
        for expected in [&["a", "c"][..], &["b"]] {
            let messages = engine.pop(pop("q"));
            assert_eq!(messages, expected);
            assert!(engine.ack(messages.last().unwrap().ack()).lease_released);
        }
    });
}

#[test]
fn ack_names_the_oldest_message_if_an_old_lease_repeats_an_id() {
    warm_and_cold(|engine| {
        push_repeats(engine, "a b a");
        engine.push("a");
        let first = engine.pop(pop("q")).remove(0);
        engine.store.cursors.values_mut().for_each(|cursor| cursor.batch_end = 4);
        engine.restart();
        assert_eq!(engine.ack(first.ack()).error, None);
        assert!(engine.store.cursors.values().all(|cursor| cursor.committed == 1));
    });
}

#[test]
fn conflating_lease_covers_only_the_delivered_message() {
    warm_and_cold(|engine| {
        push_repeats(engine, "b a a b");
        let newest = engine.pop(Pop { conflation: Some(true), ..pop("q") }).remove(0);
        let skipped = Ack { transaction_id: "a".into(), ..newest.ack() };
        assert_eq!(engine.ack(skipped).error, Some(AckError::NotDelivered));
        assert_eq!(engine.ack(newest.ack()).conflated, Some(3));
    });
}

#[test]
fn expired_message_after_a_removed_one_does_not_end_the_batch() {
    warm_and_cold(|engine| {
        push_repeats(engine, "a");
        let expiring = PushItem { ttl_ms: Some(100), ..item("b") };
        engine.call(Command::Push(vec![expiring, item("b")])).unwrap();
        engine.start_tickers();
        let first = engine.pop(pop("q")).remove(0);
        engine.ack(first.ack());
        engine.advance(200);
        engine.store.segments.pop_first();
        engine.start(Command::Retention(RetentionStep::Trimmed(vec![first.retention_target(1)])));
        let messages = engine.pop(of_group("late"));
        assert_eq!(Vec::from_iter(messages.iter().map(|one| one.offset)), [2]);
    });
}

/// Leases three messages, and returns an ack for each pair of an offset and a status.
fn lease_three(retry_limit: u32, acks: [(usize, AckStatus); 2]) -> (Harness, Vec<Ack>) {
    let mut engine = Harness::new(0);
    engine.configure(|options| options.retry_limit = Set(retry_limit));
    engine.push("0 1 2");
    let leased = engine.pop(pop("q"));
    (engine, acks.map(|(offset, status)| Ack { status, ..leased[offset].ack() }).into())
}

/// The offsets that are delivered once the lease has ended.
fn remaining(engine: &mut Harness) -> Vec<usize> {
    engine.advance(LEASE_MS);
    engine.pop(pop("q")).iter().map(|one| one.offset as usize).collect()
}

/// Compares a transaction with a batch of the same acks, which never rolls back.
fn assert_rolls_back_only_if_redelivered(retry_limit: u32, pair: [(usize, AckStatus); 2]) {
    let (mut engine, acks) = lease_three(retry_limit, pair);
    engine.call(Command::Ack(acks)).unwrap();
    let mut expected = remaining(&mut engine);
    let is_redelivered = pair.iter().any(|(offset, status)| {
        matches!(status, AckStatus::Completed | AckStatus::DeadLetter) && expected.contains(offset)
    });
    if is_redelivered {
        expected = vec![0, 1, 2];
    }

    let (mut engine, acks) = lease_three(retry_limit, pair);
    let operations = acks.into_iter().map(TransactionOp::Ack).collect();
    let transaction = Transaction { operations, ..Transaction::default() };
    let Ok(Reply::Transaction(outcome)) = engine.call(Command::Transaction(transaction)) else {
        panic!("the transaction was rejected")
    };
    let is_rolled_back =
        matches!(outcome.result, Err(RollbackReason::Ack { reason: AckError::Redelivered, .. }));
    assert_eq!(is_rolled_back, is_redelivered, "{pair:?}, retry limit {retry_limit}");
    assert_eq!(remaining(&mut engine), expected, "{pair:?}, retry limit {retry_limit}");
}

#[test]
fn transaction_rolls_back_exactly_if_a_settled_message_would_return() {
    let statuses =
        [AckStatus::Completed, AckStatus::Retry, AckStatus::Failed, AckStatus::DeadLetter];
    let acks = Vec::from_iter((0..3).flat_map(|offset| statuses.map(|status| (offset, status))));
    for retry_limit in [0, 1] {
        for &first in &acks {
            for &second in &acks {
                assert_rolls_back_only_if_redelivered(retry_limit, [first, second]);
            }
        }
    }
}

#[test]
fn valid_acks_are_applied_after_the_client_has_left() {
    let engine = &mut Harness::new(1 << 20);
    push_repeats(engine, "a b");
    let messages = engine.pop(pop("q"));
    engine.fill(600, |number| number.to_string());
    engine.restart();
    let cancellation = std::sync::Arc::new(crate::types::Cancellation::default());
    cancellation.on_disconnect();
    let unknown = Ack { transaction_id: "unknown".into(), ..messages[0].ack() };
    let command = Command::Ack(vec![unknown, messages[1].ack()]);
    engine.requests += 1;
    let request = EngineRequest::new(request_id(engine.requests), engine.tenant, command);
    let request = EngineRequest { cancellation: Some(cancellation), ..request };
    engine.scheduler.submit(request, engine.now_us);
    engine.run();
    let error = engine.reply(engine.requests).unwrap_err().to_string();
    assert!(error.contains("cancelled"), "{error}");
    assert_eq!(engine.pop(pop("q"))[0], "0");
}

/// Consumes 64 messages with a handler of whole batches, and returns the size of each batch.
fn batch_sizes(engine: &mut Harness, mut fails: impl FnMut(&[Message]) -> bool) -> Vec<usize> {
    engine.configure(|options| options.retry_limit = Set(0));
    engine.push(&Vec::from_iter((0..64).map(|number| number.to_string())).join(" "));
    let sizes = std::iter::repeat_with(|| {
        let batch = engine.pop(Pop { omits_batch: true, ..pop("q") });
        let status = if fails(&batch) { AckStatus::Failed } else { AckStatus::Completed };
        let acks = batch.iter().map(|message| Ack { status, ..message.ack() });
        engine.call(Command::Ack(acks.collect())).unwrap();
        batch.len()
    });
    sizes.take_while(|&size| size > 0).take(100).collect()
}

#[test]
fn batch_that_fails_once_returns_in_few_parts() {
    warm_and_cold(|engine| {
        assert_eq!(batch_sizes(engine, |batch| batch.len() == 64), [64, 32, 16, 8, 4, 2, 1, 1]);
    });
}

#[test]
fn bad_message_of_a_batch_is_found_by_bisection() {
    for bad in 0..64 {
        let (mut engine, bad) = (Harness::new(AMPLE_BYTES), bad.to_string());
        let sizes = batch_sizes(&mut engine, |batch| batch.iter().any(|it| *it == bad.as_str()));
        assert!(sizes.len() <= 10 && engine.store.dead_letters.len() == 1, "{bad}: {sizes:?}");
    }
}

#[test]
fn batch_is_split_only_for_its_last_delivery() {
    for (max_deliveries, expected) in [(0, [4, 4, 4]), (3, [4, 4, 1])] {
        let mut engine = Harness::new(AMPLE_BYTES);
        engine.configure(|options| options.max_deliveries = Set(max_deliveries));
        engine.push("a b c d");
        let sizes = expected.map(|_| {
            let batch = engine.pop(pop("q"));
            let acks = batch.iter().map(|it| Ack { status: AckStatus::Retry, ..it.ack() });
            engine.call(Command::Ack(acks.collect())).unwrap();
            batch.len()
        });
        assert_eq!(sizes, expected);
    }
}

fn failure_of(message: &Message) -> Ack {
    Ack { status: AckStatus::Failed, error: Some("own error".into()), ..message.ack() }
}

#[test]
fn failure_of_the_last_delivery_is_dead_lettered_at_once() {
    for (max_deliveries, keeps_dead_letters) in [(1, true), (3, true), (3, false)] {
        warm_and_cold(|engine| {
            engine.configure(|options| {
                options.max_deliveries = Set(max_deliveries);
                options.retry_limit = Set(if keeps_dead_letters { 10 } else { 2 });
                options.retry_delay_ms = Set(1_000);
                options.dead_letter_queue = Set(keeps_dead_letters);
                options.dead_letter_after_retries = Set(keeps_dead_letters);
            });
            engine.push("a b c");
            for delivery in 1..=max_deliveries {
                engine.advance(1_000);
                let batch = engine.pop(pop("q"));
                if delivery == 1 {
                    engine.ack(batch[0].ack());
                }
                let bad = batch.iter().find(|message| **message == "b").unwrap();
                assert_eq!(engine.ack(failure_of(bad)).dead_lettered, delivery == max_deliveries);
            }
            assert_eq!(engine.pop(pop("q")), ["c"], "no retry delay follows");
            let letters = engine.store.dead_letters.values();
            let letters = Vec::from_iter(letters.map(|row| (&*row.transaction_id, &*row.error)));
            assert_eq!(letters, [("b", "own error")]);
        });
    }
}

#[test]
fn failure_at_the_delivery_limit_blames_no_other_message() {
    // A failure of the whole batch, and one behind a message that is still unsettled.
    for failed in [0..3, 1..2] {
        let mut engine = Harness::new(AMPLE_BYTES);
        engine.configure(|options| options.max_deliveries = Set(1));
        engine.push("a b c");
        let batch = engine.pop(pop("q"));
        engine.call(Command::Ack(batch[failed].iter().map(failure_of).collect())).unwrap();
        assert_eq!(engine.pop(pop("q")), ["a"]);
        assert!(engine.store.dead_letters.is_empty());
    }
}

#[test]
fn failure_in_a_part_of_a_split_batch_settles_no_earlier_message() {
    warm_and_cold(|engine| {
        let next_part = |engine: &mut Harness| engine.pop(Pop { omits_batch: true, ..pop("q") });
        engine.push("a b c d");
        let batch = next_part(engine);
        engine.call(Command::Ack(batch.iter().map(failure_of).collect())).unwrap();
        let half = next_part(engine);
        assert_eq!(half, ["a", "b"]);
        engine.configure(|options| options.max_deliveries = Set(2));
        engine.ack(failure_of(&half[1]));
        assert_eq!(next_part(engine), ["a"]);
    });
}

#[test]
fn last_failure_of_a_conflating_group_is_dead_lettered_at_once() {
    let mut engine = Harness::new(AMPLE_BYTES);
    engine.configure(|options| options.max_deliveries = Set(1));
    engine.push("a b c");
    let newest = engine.pop(Pop { conflation: Some(true), ..pop("q") });
    assert_eq!(newest, ["c"]);
    assert!(engine.ack(failure_of(&newest[0])).dead_lettered);
}

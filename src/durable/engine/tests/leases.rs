//! A worker that acts in time keeps its lease.

use std::assert_matches;

use super::*;

const IMPLICIT_LEASE_MS: i64 = 60_000;

fn sized_by_broker() -> Pop {
    Pop { omits_batch: true, ..pop("q") }
}

#[test]
fn ack_renews_all_partitions_of_a_lease_that_the_broker_sized() {
    warm_and_cold(|engine| {
        engine.push("p/a p/b r/c s/d");
        for message in engine.pop(sized_by_broker()) {
            engine.advance(IMPLICIT_LEASE_MS - 1_000);
            assert_eq!(engine.pop(pop("q")), NOTHING);
            assert_eq!(engine.ack(message.ack()).error, None);
            // Otherwise the partitions that await their turn would be reported as stuck.
            let mut leased = engine.store.cursors.values().filter(|it| it.lease_id.is_some());
            assert!(leased.all(|it| it.acked_us == engine.now_us));
        }
    });
}

#[test]
fn other_leases_and_repeated_acks_renew_nothing() {
    let with_duration =
        Pop { lease_s: Some(IMPLICIT_LEASE_MS as u32 / 1_000), ..sized_by_broker() };
    for (request, is_repeated) in
        [(pop("q"), false), (with_duration, false), (sized_by_broker(), true)]
    {
        let mut engine = Harness::new(AMPLE_BYTES);
        engine.push("a b");
        let first = engine.pop(request).remove(0);
        if is_repeated {
            engine.ack(first.ack());
        }
        engine.advance(IMPLICIT_LEASE_MS / 2);
        assert_eq!(engine.ack(first.ack()).error, None);
        engine.advance(IMPLICIT_LEASE_MS / 2 + 1_000);
        assert_eq!(engine.pop(pop("q")), ["b"]);
    }
}

#[test]
fn time_in_the_engine_does_not_count_against_a_lease() {
    warm_and_cold(|engine| {
        engine.push("p/a r/b");
        let [acked, extended] = ["q/p", "q/r"].map(|target| engine.pop(pop(target)).remove(0));
        engine.advance(IMPLICIT_LEASE_MS - 1_000);
        let lease_id = extended.ack().lease_id.unwrap();
        let ack = engine.submit(Command::Ack(vec![acked.ack()]));
        let extend =
            engine.submit(Command::Extend(Extend { lease_id, seconds: 60, ..Extend::default() }));
        engine.advance(5_000);
        assert_matches!(
            engine.reply(ack),
            Ok(Reply::Acked(outcomes)) if outcomes[0].error.is_none()
        );
        assert_matches!(
            engine.reply(extend),
            Ok(Reply::Extended(Extended { partitions, .. })) if partitions.len() == 1
        );
        assert_eq!(engine.pop(pop("q")), NOTHING);
    });
}

/// Pushes to another partition in a commit that takes 70 s.
fn stall(engine: &mut Harness) {
    engine.commit_us = |_| 70_000_000;
    engine.push("other/stall");
    engine.commit_us = |_| 0;
}

#[test]
fn lease_outlasts_a_stall() {
    warm_and_cold(|engine| {
        engine.push("p/a");
        let message = engine.pop(pop("q/p")).remove(0);
        stall(engine);
        engine.advance(IMPLICIT_LEASE_MS - 1_000);
        assert_eq!(engine.pop(pop("q/p")), NOTHING);
        assert_eq!(engine.ack(message.ack()).error, None);
    });
}

/// The SDKs back off, so their next ack can be as far away as the stall was long.
#[test]
fn short_lease_outlasts_a_stall_by_as_much() {
    warm_and_cold(|engine| {
        let short = |target| Pop { lease_s: Some(5), ..pop(target) };
        engine.push("p/a r/b");
        let message = engine.pop(short("q/p")).remove(0);
        stall(engine);
        assert_eq!(engine.pop(short("q/r")), ["b"]);
        engine.advance(30_000);
        assert_eq!(engine.pop(pop("q/r")), ["b"], "a later lease is not prolonged");
        assert_eq!(engine.ack(message.ack()).error, None);
    });
}

#[test]
fn lease_outlasts_a_second_stall_during_its_grace() {
    warm_and_cold(|engine| {
        engine.push("p/a");
        let message = engine.pop(pop("q/p")).remove(0);
        stall(engine);
        engine.advance(1_000);
        stall(engine);
        assert_eq!(engine.ack(message.ack()).error, None);
    });
}

#[test]
fn lease_outlasts_commits_that_fail_at_once() {
    warm_and_cold(|engine| {
        engine.push("p/a");
        let message = engine.pop(pop("q/p")).remove(0);
        engine.commit_hook = |_| super::failures::statement_error(true);
        for _ in 0..70 {
            engine.submit(Command::Ack(vec![message.ack()]));
            engine.advance(1_000);
        }
        engine.commit_hook = |_| Ok(());
        assert_eq!(engine.ack(message.ack()).error, None);
    });
}

#[test]
fn abandoned_lease_ends_despite_stalls() {
    warm_and_cold(|engine| {
        engine.push("p/a");
        let short = Pop { lease_s: Some(5), ..pop("q/p") };
        engine.pop(short.clone());
        stall(engine);
        let waiting = engine.park(short);
        engine.advance(60_000);
        assert_eq!(messages(engine.reply(waiting).unwrap()), ["a"]);

        engine.commit_us = |_| 3_000_000;
        let mut pops = (0..25).map(|_| engine.pop(pop("q/p")));
        assert!(pops.any(|popped| popped == ["a"]));
    });
}

fn set_expired_leases(engine: &mut Harness, message: &Message, count: u32) {
    let lease_id = message.ack().lease_id.unwrap();
    let expired_leases = [(message.partition_id, count as i32)].into();
    engine.call(Command::Extend(Extend { lease_id, seconds: 1, expired_leases })).unwrap();
}

#[test]
fn only_expired_leases_of_a_message_that_ran_alone_dead_letter_it() {
    warm_and_cold(|engine| {
        engine.push("p/bad p/next r/good");
        for count in 0..7 {
            let messages = engine.pop(pop("q"));
            let [bad, good] =
                ["bad", "good"].map(|id| messages.iter().find(|it| **it == id).unwrap());
            let expected = if count < 4 { [0, 0] } else { [count, 4] };
            assert_eq!([bad.expired_leases, good.expired_leases], expected);
            if count >= 4 {
                set_expired_leases(engine, bad, count + 1);
            }
            engine.advance(IMPLICIT_LEASE_MS);
            // A worker whose event loop was blocked comes too late.
            set_expired_leases(engine, bad, 0);
        }
        let next = engine.pop(pop("q/p")).remove(0);
        assert!(next == "next" && next.expired_leases == 0, "{next:?}");
        assert_eq!(engine.pop(pop("q/r")), ["good"]);
        assert_eq!(engine.store.dead_letters.len(), 1);
    });
}

#[test]
fn returned_message_has_not_crashed_its_consumer() {
    let mut engine = Harness::new(AMPLE_BYTES);
    engine.push("a");
    for round in 0..10 {
        let message = engine.pop(pop("q")).remove(0);
        assert_eq!(message.expired_leases, if round < 4 { 0 } else { 4 });
        set_expired_leases(&mut engine, &message, round.min(4) + 1);
        engine.ack(Ack { status: AckStatus::Retry, ..message.ack() });
    }
}

#[test]
fn delivery_limit_makes_a_suspect_after_two_expired_leases() {
    let mut engine = Harness::new(AMPLE_BYTES);
    engine.push("a");
    engine.configure(|options| options.max_deliveries = Set(10));
    for expected in [0, 0, 2, 2] {
        assert_eq!(engine.pop(pop("q"))[0].expired_leases, expected);
        engine.advance(IMPLICIT_LEASE_MS + 1_000);
    }
}

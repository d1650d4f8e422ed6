//! Scenarios for the numbered delivery rules of `docs/internals/queues.md`.
//!
//! `presence` has more for rules 11 and 15, and `expiry` for rule 10. Subscribers (rule 3) are in the
//! unit tests of `queen_ephemeral::shard::cleanup`.

use queen_ephemeral::registry::Removal;
use queen_ephemeral::types::{AckOutcome, Command, Grant, Pop};
use queen_types::limits::{GROUPS_MAX, PARTITIONS_MAX};
use queen_types::{QUEUE_MODE_GROUP, RequestError};

use super::broker::{Broker, IDLE_MS, brokers, delete_group, large, lease, name, pop, small};
use super::cores::MeshConfig;
use super::hops::config;

const DROP_OLDEST: &str = r#"{"policy":"dropOldest"}"#;
const ROOMS: [&str; 5] = ["a", "b", "c", "d", "e"];

/// Each broker, with a pop that names partition `a` and with one that names none.
fn cases() -> impl Iterator<Item = (Broker, Option<&'static str>)> {
    [Some("a"), None].into_iter().flat_map(|partition| brokers().map(move |it| (it, partition)))
}

#[track_caller]
fn assert_full(broker: &mut Broker, messages: usize) {
    let result = broker.push("q", "a", small(messages));
    assert!(matches!(result, Err(RequestError::QueueFull { .. })), "{result:?}");
}

/// Rules 1 to 3.
#[test]
fn message_stays_until_every_cursor_has_consumed_it() {
    for (mut broker, partition) in cases() {
        broker.push("q", "a", small(3)).unwrap();
        broker.sleep(3 * IDLE_MS);
        broker.take(Pop { batch: 0, ..pop("q", partition, "first") });
        for (group, length) in [("second", 3), ("first", 0)] {
            assert_eq!(broker.take(pop("q", partition, group)).len(), 3);
            assert_eq!(broker.length("q"), Some(length));
        }
        assert_eq!(broker.take(pop("q", partition, "late")).len(), 0);
    }
}

/// Rule 2.
#[test]
fn message_lingers_for_a_minute_on_a_busy_partition() {
    for (mut broker, partition) in cases() {
        for _ in 0..100 {
            broker.push("q", "a", small(1)).unwrap();
            broker.keep_reading(7_000);
        }
        assert_eq!(broker.take(pop("q", partition, "late")).len(), 60 / 7);
    }
}

/// Rule 4.
#[test]
fn only_worker_gets_no_message_again_after_a_pause() {
    for options in [Some("{}"), Some(DROP_OLDEST), None] {
        for (mut broker, partition) in cases() {
            options.inspect(|options| broker.configure("q", options));
            broker.push("q", "a", small(10_000)).unwrap();
            assert_eq!(broker.take(pop("q", partition, "worker")).len(), 10_000);
            for _ in 0..19 {
                broker.push("q", "a", small(400)).unwrap();
                broker.sleep(20_000);
            }
            assert_eq!(broker.take(pop("q", partition, "worker")).len(), 7_600);
        }
    }
}

/// Rule 5.
#[test]
fn message_without_an_ack_is_delivered_up_to_the_retry_limit() {
    for (mut broker, partition) in cases() {
        broker.configure("q", r#"{"retryLimit":2}"#);
        broker.push("q", "a", small(1)).unwrap();
        for expected in [1, 1, 0] {
            assert_eq!(broker.take(lease("q", partition, "worker")).len(), expected);
            broker.sleep(2 * IDLE_MS);
        }
    }
}

/// Rule 5.
#[test]
fn success_completes_a_message_whose_lease_has_expired() {
    for is_fenced in [false, true] {
        for (mut broker, partition) in cases() {
            broker.push("q", "a", small(1)).unwrap();
            let popped = broker.popped(lease("q", partition, "worker"));
            broker.sleep(31_000);
            let outcome = if is_fenced { AckOutcome::Unknown } else { AckOutcome::Acked };
            assert_eq!(broker.ack("worker", &popped, is_fenced), [outcome]);
            assert_eq!(broker.take(lease("q", partition, "worker")).len(), usize::from(is_fenced));
            broker.check();
        }
    }
}

/// Rule 6.
#[test]
fn declared_queue_keeps_messages_for_a_group_that_is_away() {
    for (mut broker, partition) in cases() {
        broker.configure("q", "{}");
        broker.take(pop("q", partition, "away"));
        broker.push("q", "a", small(7_600)).unwrap();
        broker.keep_reading(2 * IDLE_MS);
        broker.run_short_of_overhead();
        let text = broker.push("q", "a", small(2_401)).unwrap_err().to_string();
        for expected in [r#""away""#, "dropOldest", "TTL", "groupExpiresMs"] {
            assert!(text.contains(expected), "{text}");
        }
        assert_eq!(broker.take(pop("q", partition, "away")).len(), 7_600);
    }
}

/// Rule 6.
#[test]
fn slow_group_keeps_its_backlog_when_another_is_deleted() {
    for (mut broker, partition) in cases() {
        broker.take(pop("q", partition, "deleted"));
        broker.push("q", "a", small(9_500)).unwrap();
        for _ in 0..4 {
            broker.keep_reading(IDLE_MS / 2);
            broker.take(Pop { batch: 1, ..pop("q", partition, "slow") });
        }
        broker.call(delete_group("deleted")).unwrap();
        assert_full(&mut broker, 1_000);
        assert_eq!(broker.take(pop("q", partition, "slow")).len(), 9_496);
    }
}

/// Rule 7.
#[test]
fn skipped_count_outlasts_an_idle_partition() {
    for (mut broker, partition) in cases() {
        broker.configure("q", r#"{"maxLength":50,"policy":"dropOldest"}"#);
        broker.take(pop("q", Some("a"), "live"));
        let quiet = pop("q", partition.and(Some("quiet")), "live");
        broker.take(quiet.clone());
        (0..2).for_each(|_| broker.push("q", "quiet", small(50)).unwrap());
        broker.take(quiet);
        broker.keep_reading(3 * IDLE_MS);
        assert_eq!(broker.mesh.registry.cursors(), 1);
        assert_eq!(broker.backlog("live"), Some((0, 50)));
    }
}

/// Rule 7.
#[test]
fn declared_queue_with_two_groups_keeps_a_quiet_partition() {
    let away = pop("q", Some("a"), "away");
    for (options, away, is_kept) in [
        (Some("{}"), away.clone(), true),
        (Some(r#"{"ttlMs":3600000}"#), away.clone(), true),
        (Some(r#"{"groupExpiresMs":3600000}"#), away.clone(), true),
        (Some(r#"{"ttlMs":600000}"#), away.clone(), false),
        (Some(r#"{"groupExpiresMs":600000}"#), away.clone(), false),
        (Some(DROP_OLDEST), away.clone(), false),
        (Some("{}"), Pop { transient: true, ..away.clone() }, false),
        (Some("{}"), pop("q", Some("a"), QUEUE_MODE_GROUP), false),
        (None, away, false),
    ] {
        for mut broker in brokers() {
            options.inspect(|options| broker.configure("q", options));
            broker.take(away.clone());
            for _ in 0..8 {
                broker.take(pop("q", None, "live"));
                broker.sleep(IDLE_MS / 2);
            }
            broker.run_short_of_overhead();
            assert_eq!(broker.backlog(away.group.as_str()).is_some(), is_kept, "{options:?}");

            broker.push("q", "a", small(10)).unwrap();
            broker.keep_reading(64_000);
            assert_eq!(broker.take(away.clone()).len(), if is_kept { 10 } else { 0 });
            broker.check();
        }
    }
}

/// Rule 7.
#[test]
fn limits_name_the_group_that_keeps_the_partitions() {
    for (broker_bytes, expected) in [(8 << 20, "memory"), (1 << 30, "partition limit")] {
        let config = MeshConfig { cores: 1, idle_ms: IDLE_MS, broker_bytes, ..config() };
        let mut broker = Broker::with_config(config, false);
        broker.configure("q", "{}");
        broker.take(pop("q", Some("a"), "other"));
        let mut visit = |room: usize| {
            let id = broker.submit(Command::Pop(pop("q", Some(&room.to_string()), "hoarder")));
            broker.wait(id).err().or_else(|| {
                room.is_multiple_of(100).then(|| broker.sleep(10));
                None
            })
        };
        let rejection = (0..PARTITIONS_MAX).find_map(&mut visit).unwrap();
        broker.sleep(2 * IDLE_MS);
        for err in [rejection, broker.push("q", "new", small(1)).unwrap_err()] {
            let text = err.to_string();
            for part in [expected, r#""hoarder""#, "groupExpiresMs"] {
                assert!(text.contains(part), "{text}");
            }
        }
        broker.configure("q", r#"{"groupExpiresMs":60000}"#);
        broker.sleep(2 * IDLE_MS);
        broker.push("q", "new", small(1)).unwrap();
    }
}

/// Rule 8.
#[test]
fn reset_keeps_the_cursors_and_deletion_does_not() {
    for (mut broker, partition) in cases() {
        broker.take(pop("q", partition, "worker"));
        broker.push("q", "a", small(3)).unwrap();
        for (command, backlog) in
            [(Command::Reset(name("q")), Some((1, 0))), (Command::Delete(name("q")), None)]
        {
            broker.call(command).unwrap();
            broker.push("q", "a", small(1)).unwrap();
            assert_eq!((broker.length("q"), broker.backlog("worker")), (Some(1), backlog));
        }
    }
}

/// Rules 9 and 10, with the guide's options for caches and 200 keys per second.
#[test]
fn dead_cache_blocks_no_writer_and_stalled_cache_gets_a_gap() {
    for mut broker in brokers() {
        broker.configure("q", r#"{"policy":"dropOldest","groupExpiresMs":60000}"#);
        let poll = |group| Pop { gaps: true, ..pop("q", None, group) };
        for group in ["live", "stalled", "dead"] {
            assert!(broker.popped(poll(group)).gap);
        }
        for second in 1..=130 {
            broker.push("q", "a", small(200)).unwrap();
            let popped = broker.popped(poll("live"));
            assert_eq!((popped.messages.len(), popped.gap), (200, false));
            // The first stall overflows the queue, and the second deletes the group.
            if [55, 56, 130].contains(&second) {
                assert_eq!(broker.popped(poll("stalled")).gap, second != 56);
            }
            broker.sleep(1_000);
        }
        assert_eq!((broker.length("q"), broker.backlog("dead")), (Some(0), None));
    }
}

/// Rule 10.
#[test]
fn cursor_expires_in_a_room_that_its_group_has_left() {
    for (mut broker, partition) in cases() {
        broker.configure("q", r#"{"groupExpiresMs":60000}"#);
        broker.take(pop("q", partition, "visitor"));
        broker.push("q", "a", small(5)).unwrap();
        broker.push("q", "b", small(1)).unwrap();
        for pending in [6, 6, 1] {
            broker.take(Pop { batch: 0, ..pop("q", Some("b"), "visitor") });
            broker.keep_reading(21_000);
            assert_eq!(broker.length("q"), Some(pending));
        }
        assert_eq!(broker.backlog("visitor"), Some((1, 0)));
    }
}

/// Rules 11 to 13.
#[test]
fn abandoned_cursor_skips_only_consumed_messages_and_only_for_room() {
    for (mut broker, partition) in cases() {
        broker.take(pop("q", partition, "away"));
        broker.push("q", "a", small(9_000)).unwrap();
        broker.keep_reading(2 * IDLE_MS);
        broker.push("q", "a", small(1_000)).unwrap();
        assert_eq!(broker.backlog("away"), Some((10_000, 0)));
        broker.push("q", "b", small(1)).unwrap();
        broker.sleep(1_000);
        assert_eq!(broker.take(pop("q", Some("a"), "away")).len(), 1_000);
        assert_eq!(broker.backlog("away").unwrap().1, 9_000);
    }
}

/// Rule 12.
#[test]
fn cursor_that_returns_during_a_long_skip_keeps_the_rest() {
    for (mut broker, partition) in cases() {
        broker.take(pop("q", partition, "away"));
        broker.push("q", "a", small(10_000)).unwrap();
        broker.keep_reading(2 * IDLE_MS);
        broker.push("q", "a", small(1)).unwrap();
        broker.take(Pop { batch: 0, ..pop("q", partition, "away") });
        let (pending, skipped) = broker.backlog("away").unwrap();
        assert!(pending > 1 && pending + skipped == 10_001, "{pending} {skipped}");
        broker.sleep(1_000);
        assert_eq!(broker.take(pop("q", partition, "away")).len() as u64, pending);
    }
}

/// Rule 12.
#[test]
fn skip_of_a_message_that_awaits_redelivery_is_counted() {
    for (mut broker, partition) in cases() {
        broker.configure("q", r#"{"maxLength":1}"#);
        broker.push("q", "a", small(1)).unwrap();
        broker.take(Pop { transient: true, ..lease("q", partition, "away") });
        broker.keep_reading(2 * IDLE_MS);
        broker.push("q", "a", small(1)).unwrap();
        assert_eq!(broker.backlog("away"), Some((1, 1)));
    }
}

/// Leaves the group `away` abandoned, after it has consumed a message of `room` that `slow` needs.
fn leave_after_consuming(broker: &mut Broker, room: &str, is_named: bool) {
    broker.configure("q", DROP_OLDEST);
    for room in ROOMS {
        broker.push("q", room, small(1)).unwrap();
    }
    broker.take(Pop { batch: 0, ..pop("q", Some(room), "slow") });
    broker.take(pop("q", is_named.then_some(room), "away"));
    for room in ROOMS {
        broker.push("q", room, small(1)).unwrap();
    }
    for _ in 0..3 {
        broker.sleep(IDLE_MS / 2);
        broker.take(Pop { batch: 0, ..pop("q", Some(room), "slow") });
    }
}

/// Rule 12.
#[test]
fn overhead_deletes_a_cursor_only_if_that_repeats_nothing() {
    for (mut broker, partition) in cases() {
        leave_after_consuming(&mut broker, "c", partition.is_some());
        broker.run_short_of_overhead();
        assert_eq!(broker.removed(Removal::Cursors), 0);
        assert_eq!(broker.take(pop("q", Some("c"), "slow")).len(), 2);
        broker.run_short_of_overhead();
        assert_eq!(broker.backlog("away"), None);
        broker.check();
    }
}

/// Rule 12.
#[test]
fn admission_deletes_a_cursor_only_if_that_repeats_nothing() {
    for (cores, is_named) in [(1, true), (3, false)] {
        let mut broker = Broker::new(cores, false, IDLE_MS);
        leave_after_consuming(&mut broker, "c", is_named);
        for number in 2..GROUPS_MAX {
            broker.take(pop("q", Some(&(number / 64).to_string()), &number.to_string()));
        }
        let next = Command::Pop(pop("q", Some("a"), "next"));
        for _ in 0..2 {
            let text = broker.call(next.clone()).unwrap_err().to_string();
            assert!(["dropOldest", "TTL", "groupExpiresMs"].iter().all(|it| text.contains(it)));
            broker.sleep(2_000);
        }
        broker.take(pop("q", Some("c"), "slow"));
        // The first attempt only starts the review that finds the message gone.
        broker.call(next.clone()).or_else(|_| broker.call(next)).unwrap();
        assert_eq!(broker.backlog("away"), None);
    }
}

/// Rule 12.
#[test]
fn visitors_at_different_positions_make_room_for_new_ones() {
    for (cores, options) in [(1, None), (3, Some(DROP_OLDEST))] {
        let mut broker = Broker::new(cores, false, IDLE_MS);
        options.inspect(|options| broker.configure("q", options));
        broker.keep_reading(0);
        for number in 1..GROUPS_MAX {
            let room = (number % 64).to_string();
            broker.take(pop("q", Some(&room), &number.to_string()));
            broker.push("q", &room, small(1)).unwrap();
        }
        assert!(broker.call(Command::Pop(pop("q", Some("a"), "early"))).is_err());
        broker.keep_reading(IDLE_MS + 1_000);
        for number in 0..100 {
            broker.take(pop("q", Some("a"), &format!("new.{number}")));
        }
        assert_eq!(broker.take(pop("q", Some("63"), "4095")).len(), 1);
        broker.check();
    }
}

/// Rules 12 and 15.
#[test]
fn limit_on_queues_makes_no_cursor_skip() {
    for (mut broker, partition) in cases() {
        let grant = Grant {
            enabled: true,
            max_bytes: None,
            max_queues: Some(1),
            messages_per_second: None,
        };
        broker.mesh.registry.set_grants(vec![(broker.tenant, grant)]);
        broker.take(pop("q", partition, "away"));
        broker.push("q", "a", small(100)).unwrap();
        broker.keep_reading(2 * IDLE_MS);
        broker.push("other", "a", small(1)).unwrap_err();
        broker.keep_reading(1_000);
        assert_eq!(broker.backlog("away"), Some((100, 0)));
    }
}

/// Rule 13, with 200 keys per second.
#[test]
fn dead_cache_blocks_an_implicit_queue_only_once() {
    for (mut broker, partition) in cases().step_by(2) {
        broker.take(pop("q", partition, "dead"));
        for second in (0..4 * IDLE_MS / 1_000).step_by(5) {
            let is_rejected = broker.push("q", "a", small(1_000)).is_err();
            assert_eq!(is_rejected, (50..300).contains(&second), "{second}");
            broker.popped(pop("q", partition, "live"));
            broker.sleep(5_000);
        }
    }
}

/// Rule 14.
#[test]
fn partitions_that_readers_have_left_make_room_once_their_messages_are_old() {
    for rooms in [1, 50, 500] {
        for mut broker in brokers() {
            for room in (0..rooms).map(|it| it.to_string()) {
                broker.take(pop("q", Some(&room), &room));
                broker.push("q", &room, small(9_000 / rooms)).unwrap();
            }
            broker.keep_reading(IDLE_MS - 5_000);
            broker.push("q", "0", small(1_000)).unwrap();
            assert_full(&mut broker, 1);
            broker.keep_reading(5_000);
            assert_eq!(broker.dropped(), 0);

            broker.push("q", "a", small(9_000)).unwrap();
            assert_full(&mut broker, 1);
            assert_eq!(broker.backlog("0"), Some((1_000, 9_000 / rooms as u64)));
            broker.check();
        }
    }
}

/// Rule 14.
#[test]
fn partition_whose_reader_has_not_started_keeps_its_messages() {
    let tool = Pop { transient: true, ..pop("q", Some("jobs"), "tool") };
    for visitor in [None, Some(tool), Some(pop("q", None, "gone"))] {
        for mut broker in brokers() {
            visitor.iter().for_each(|pop| _ = broker.take(pop.clone()));
            broker.push("q", "jobs", small(9_000)).unwrap();
            broker.keep_reading(2 * IDLE_MS);
            assert_full(&mut broker, 2_000);
            assert_eq!(broker.take(pop("q", Some("jobs"), "worker")).len(), 9_000);
        }
    }
}

/// Rule 14.
#[test]
fn reader_of_a_deleted_queue_does_not_count() {
    for mut broker in brokers() {
        broker.take(pop("q", Some("jobs"), "worker"));
        broker.call(Command::Delete(name("q"))).unwrap();
        broker.push("q", "jobs", small(9_000)).unwrap();
        broker.keep_reading(2 * IDLE_MS);
        assert_full(&mut broker, 2_000);
    }
}

/// Rule 14.
#[test]
fn old_messages_stay_unless_an_implicit_queue_is_read_only_with_auto_ack() {
    let reader = pop("q", Some("b"), "reader");
    for (is_declared, before, after) in [
        (false, None, None),
        (false, Some(pop("q", None, "down")), None),
        (false, None, Some(Pop { batch: 0, ..pop("q", None, "slow") })),
        (false, None, Some(Pop { transient: true, ..reader.clone() })),
        (false, Some(lease("q", Some("c"), "acks")), Some(reader.clone())),
        (true, None, Some(reader)),
    ] {
        for mut broker in brokers() {
            if is_declared {
                broker.configure("q", "{}");
            }
            broker.take(pop("q", Some("a"), "gone"));
            before.iter().for_each(|pop| _ = broker.take(pop.clone()));
            broker.push("q", "a", small(10_000)).unwrap();
            broker.sleep(2 * IDLE_MS);
            after.iter().for_each(|pop| _ = broker.take(pop.clone()));
            assert_full(&mut broker, 1);
        }
    }
}

/// Rule 15.
#[test]
fn unused_queue_keeps_its_messages_until_a_push_would_be_rejected() {
    for cores in [1, 5] {
        let mut broker = Broker::new(cores, false, IDLE_MS);
        broker.take(pop("empty", None, "worker"));
        broker.take(lease("q", None, QUEUE_MODE_GROUP));
        broker.push("q", "a", small(1_000)).unwrap();
        broker.configure("other", "{}");
        for bytes in [7 << 20, (1 << 20) - 1_000] {
            broker.push("other", "a", large(bytes)).unwrap();
            broker.sleep(2 * IDLE_MS);
        }
        assert_eq!((broker.length("q"), broker.length("empty")), (Some(1_000), None));
        broker.push("other", "a", small(1)).unwrap();
        assert_eq!(broker.length("q"), None);
    }
}

/// Rule 15.
#[test]
fn unused_queue_keeps_its_messages_once_any_group_has_acked() {
    for has_acked in [true, false] {
        for (mut broker, partition) in cases() {
            broker.push("q", "a", small(101)).unwrap();
            let popped = broker.popped(Pop { batch: 1, ..lease("q", partition, QUEUE_MODE_GROUP) });
            if has_acked {
                broker.ack(QUEUE_MODE_GROUP, &popped, true);
            }
            broker.sleep(2 * IDLE_MS);
            broker.run_short_of_overhead();
            assert_eq!(broker.length("q"), has_acked.then_some(100));
        }
    }
}

#[test]
fn group_is_abandoned_in_any_queue_if_all_its_pops_were_transient() {
    for transient in [true, false] {
        for (mut broker, partition) in cases() {
            broker.configure("q", r#"{"maxLength":10}"#);
            broker.take(Pop { transient, ..pop("q", partition, "tool") });
            broker.take(Pop { transient: true, ..lease("q", partition, "tool") });
            broker.push("q", "a", small(10)).unwrap();
            broker.keep_reading(IDLE_MS - 1_000);
            assert_full(&mut broker, 1);
            broker.keep_reading(2_000);
            assert_eq!(broker.push("q", "a", small(1)).is_ok(), transient);
        }
    }
}

#[test]
fn push_visits_no_partition_in_which_a_slow_group_prevents_a_skip() {
    let mut broker = Broker::new(1, false, IDLE_MS);
    broker.take(pop("q", None, "gone"));
    (0..1_000).for_each(|room| broker.push("q", &room.to_string(), small(10)).unwrap());
    for _ in 0..3 {
        broker.take(Pop { batch: 1, ..pop("q", None, "slow") });
        broker.sleep(IDLE_MS / 2);
    }
    let start = broker.mesh.now;
    broker.push("q", "a", small(10)).unwrap_err();
    assert_eq!(broker.mesh.now, start.after_ms(1), "the push was blocked");
}

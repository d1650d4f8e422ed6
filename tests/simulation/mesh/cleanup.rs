//! The cleanup of queues, partitions and cursors together with pauses, evictions and limits.

use queen_ephemeral::types::{Command, Grant, Pop, Push};
use queen_types::{PartitionName, QUEUE_MODE_GROUP, RequestError};

use super::broker::{Broker, IDLE_MS, brokers, large, lease, name, pop, small};
use crate::shortage::OverheadShortage;

fn partitions(broker: &Broker, queue: &str) -> Option<u64> {
    broker.mesh.registry.peek(broker.tenant, queue).map(|queue| queue.partitions())
}

fn limit_queues(broker: &mut Broker, max_queues: u64) {
    let max_queues = Some(max_queues);
    let grant = Grant { enabled: true, max_bytes: None, max_queues, messages_per_second: None };
    broker.mesh.registry.set_grants(vec![(broker.tenant, grant)]);
}

#[test]
fn shortage_deletes_only_the_empty_partitions_that_nobody_needs() {
    let reader = pop("q", Some("a"), QUEUE_MODE_GROUP);
    for (reader, messages, groups_to_keep) in [
        (reader.clone(), 1, u32::MAX),
        (pop("q", None, QUEUE_MODE_GROUP), 1, u32::MAX),
        (pop("q", None, "named"), 1, u32::MAX),
        (Pop { batch: 1, ..reader.clone() }, 2, 1),
        (Pop { wait_ms: Some(60_000), ..reader }, 0, 1),
        (lease("q", None, QUEUE_MODE_GROUP), 1, 1),
        (lease("q", Some("a"), QUEUE_MODE_GROUP), 0, 2),
        (pop("q", Some("a"), "named"), 1, 2),
    ] {
        for (mut broker, groups) in [1, 2].into_iter().flat_map(|it| brokers().zip([it; 3])) {
            broker.configure("q", "{}");
            broker.push("q", "a", small(messages)).unwrap();
            broker.submit(Command::Pop(reader.clone()));
            broker.sleep(10);
            if groups == 2 {
                broker.take(pop("q", None, "second"));
            }
            broker.run_short_of_overhead();
            let is_kept = groups >= groups_to_keep;
            assert_eq!(partitions(&broker, "q"), Some(is_kept.into()), "{groups} {reader:?}");
            broker.check();
        }
    }
}

#[test]
fn early_deletion_of_a_partition_is_reported_as_a_gap() {
    for mut broker in brokers() {
        broker.configure("q", "{}");
        let poll = Pop { gaps: true, ..pop("q", Some("a"), QUEUE_MODE_GROUP) };
        assert_eq!([(); 2].map(|()| broker.popped(poll.clone()).gap), [true, false]);
        broker.run_short_of_overhead();
        assert!(broker.popped(poll).gap);
    }
}

#[test]
fn queue_expires_after_the_early_deletion_of_a_partition_whose_lease_was_evicted() {
    for mut broker in brokers() {
        broker.configure("q", r#"{"maxLength":1,"policy":"dropOldest","queueExpiresMs":5000}"#);
        broker.push("q", "a", small(1)).unwrap();
        broker.take(lease("q", None, QUEUE_MODE_GROUP));
        broker.push("q", "b", small(1)).unwrap();
        broker.run_short_of_overhead();
        broker.sleep(60_000);
        assert_eq!(broker.length("q"), None);
    }
}

#[test]
fn dropped_batch_returns_its_overhead_behind_a_delivered_message() {
    let expiring = [None].into_iter().chain([Some(100); 9_999]).collect();
    for (options, ttls_ms) in
        [(r#"{"maxLength":50,"policy":"dropOldest"}"#, vec![]), ("{}", expiring)]
    {
        for auto_ack in [true, false] {
            let mut broker = Broker::new(2, false, IDLE_MS);
            broker.configure("q", options);
            let waiting = Pop { batch: 1, wait_ms: Some(1_000), auto_ack, ..pop("q", None, "g") };
            broker.submit(Command::Pop(waiting));
            broker.sleep(1);
            let (queue, partition) = (name("q"), PartitionName::new("a").unwrap());
            let push =
                Push { queue, partition, payloads: small(10_000).into(), ttls_ms: ttls_ms.clone() };
            broker.call(Command::Push(push)).unwrap();
            broker.sleep(500);
            let bytes = broker.mesh.registry.overhead().used_bytes();
            assert!(bytes < 50_000, "{options} {auto_ack}: {bytes}");
            broker.check();
        }
    }
}

#[test]
fn pause_restarts_the_idle_time_of_a_queue() {
    for mut broker in brokers() {
        broker.take(pop("q", None, "worker"));
        broker.take(pop("empty", Some("a"), "worker"));
        broker.push("q", "a", small(100)).unwrap();
        broker.configure("other", "{}");
        let shortage = OverheadShortage::start(&broker.mesh.registry);
        broker.pause(3 * IDLE_MS);
        drop(shortage);
        broker.sleep(IDLE_MS - 1_000);
        broker.run_short_of_overhead();
        assert_eq!((broker.length("q"), broker.length("empty")), (Some(100), Some(0)));

        // Resuming again is not a pause.
        broker.mesh.registry.set_paused(broker.mesh.now, false);
        broker.sleep(2_000);
        broker.run_short_of_overhead();
        assert_eq!((broker.length("q"), broker.length("empty")), (None, None));
    }
}

#[test]
fn queue_that_was_abandoned_before_a_pause_still_makes_room() {
    for pause_ms in [100, 2 * IDLE_MS] {
        let mut broker = Broker::new(3, false, IDLE_MS);
        broker.push("q", "a", large(5 << 20)).unwrap();
        broker.sleep(2 * IDLE_MS);
        broker.pause(pause_ms);
        broker.pause(pause_ms);
        broker.push("other", "a", large(5 << 20)).unwrap();
    }
}

#[test]
fn cursor_that_was_abandoned_before_a_pause_still_makes_room() {
    for mut broker in brokers() {
        broker.take(pop("q", Some("a"), "departed"));
        broker.keep_reading(2 * IDLE_MS);
        for pause_ms in [0, 100, 2 * IDLE_MS, 100] {
            broker.pause(pause_ms);
            broker.stream("a").unwrap();
        }
    }
}

/// Without the first pause, the queue would be abandoned before the second.
#[test]
fn queue_in_use_gets_a_whole_idle_time_after_each_of_several_pauses() {
    let mut broker = Broker::new(3, false, IDLE_MS);
    broker.push("q", "a", large(5 << 20)).unwrap();
    for pause_ms in [0, 2 * IDLE_MS, 100, 100] {
        broker.pause(pause_ms);
        broker.sleep(IDLE_MS - 1_000);
        broker.push("other", "a", large(5 << 20)).unwrap_err();
    }
    broker.sleep(2_000);
    broker.pause(100);
    broker.push("other", "a", large(5 << 20)).unwrap();
}

/// With a TTL above the idle time, a group that acks is abandoned only after that TTL.
#[test]
fn second_pause_does_not_shorten_a_longer_period_after_the_first() {
    for mut broker in brokers() {
        broker.configure("q", r#"{"ttlSeconds":3000}"#);
        broker.take(lease("q", None, "slow"));
        broker.pause(9 * IDLE_MS);
        broker.sleep(2 * IDLE_MS);
        broker.pause(100);
        broker.stream("a").unwrap_err();
        assert_eq!(broker.backlog("slow"), Some((10_000, 0)));
    }
}

/// The last request of such a worker is older than the idle time.
#[test]
fn long_lease_that_ends_in_a_pause_counts_as_use() {
    for partition in [Some("a"), None] {
        for mut broker in brokers() {
            broker.configure("q", r#"{"policy":"dropOldest","leaseSeconds":900}"#);
            broker.push("q", "a", small(2)).unwrap();
            broker.take(Pop { batch: 1, ..lease("q", partition, "slow") });
            broker.keep_reading(890_000);
            broker.pause(2 * IDLE_MS);
            broker.run_short_of_overhead();
            assert_eq!(broker.backlog("slow"), Some((2, 0)), "{partition:?}");
        }
    }
}

#[test]
fn pause_restarts_the_idle_time_of_a_cursor() {
    for mut broker in brokers() {
        broker.take(pop("q", Some("a"), "slow"));
        broker.push("q", "a", small(10_000)).unwrap();
        broker.take(pop("q", Some("a"), "live"));
        broker.pause(2 * IDLE_MS);
        for (ms, skipped) in [(IDLE_MS - 1_000, 0), (2_000, 10_000)] {
            broker.keep_reading(ms);
            assert_eq!(broker.push("q", "b", small(10_000)).is_ok(), skipped > 0);
            assert_eq!(broker.backlog("slow"), Some((10_000 - skipped, skipped)));
        }
    }
}

#[test]
fn pause_restarts_the_idle_time_of_a_partition() {
    // A queue with one partition hibernates.
    for rooms in [&["a"][..], &["a", "b", "c", "d", "e", "f"]] {
        for mut broker in brokers() {
            broker.configure("q", "{}");
            rooms.iter().for_each(|&room| _ = broker.take(pop("q", Some(room), QUEUE_MODE_GROUP)));
            broker.pause(2 * IDLE_MS + 5_000);
            broker.sleep(IDLE_MS - 1_000);
            assert_eq!(partitions(&broker, "q"), Some(rooms.len() as u64));
            broker.check();
            broker.sleep(IDLE_MS + 1_000);
            assert_eq!(partitions(&broker, "q"), Some(0));
        }
    }
}

#[test]
fn pause_restarts_the_expiry_of_a_single_cursor() {
    for mut broker in brokers() {
        broker.configure("q", r#"{"groupExpiresMs":60000}"#);
        broker.take(pop("q", Some("b"), "live"));
        broker.push("q", "b", small(1)).unwrap();
        broker.pause(50_000);
        for (ms, pending) in [(59_000, 1), (2_000, 0)] {
            broker.keep_reading(ms);
            assert_eq!(broker.backlog("live"), Some((pending, 0)));
        }
    }
}

/// Rule 14.
#[test]
fn pause_is_not_reading_and_does_not_age_messages() {
    for is_read in [false, true] {
        for mut broker in brokers() {
            broker.take(pop("q", Some("a"), "live"));
            broker.take(pop("q", Some("b"), "gone"));
            broker.push("q", "b", small(10_000)).unwrap();
            broker.pause(2 * IDLE_MS);
            for (ms, is_old) in [(4, false), (IDLE_MS + 200, true)] {
                if is_read {
                    broker.keep_reading(ms)
                } else {
                    broker.sleep(ms)
                }
                assert_eq!(broker.push("q", "a", small(1)).is_ok(), is_read && is_old);
            }
        }
    }
}

#[test]
fn lowered_limit_on_queues_is_reached_in_steps() {
    for mut broker in brokers() {
        (0..100).for_each(|it| broker.push(&format!("inbox.{it}"), "a", small(1)).unwrap());
        broker.sleep(IDLE_MS + 1_000);
        for (max_queues, is_admitted, queues) in [(0, false, 100), (40, false, 68), (40, true, 40)]
        {
            limit_queues(&mut broker, max_queues);
            let result = broker.push("new", "a", small(1));
            assert!(matches!(result, Ok(()) | Err(RequestError::QuotaExceeded { .. })));
            assert_eq!((result.is_ok(), broker.mesh.registry.queue_count()), (is_admitted, queues));
        }
        assert_eq!((broker.length("inbox.60"), broker.length("inbox.61")), (None, Some(1)));

        // A queue that exists needs no room.
        limit_queues(&mut broker, 3);
        broker.configure("new", "{}");
        assert_eq!(broker.mesh.registry.queue_count(), 40);
    }
}

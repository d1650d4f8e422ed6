//! Presence, cache invalidation and progress over long periods, with clients that never return.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use queen_ephemeral::registry::Removal;
use queen_ephemeral::types::{Command, Grant, Pop};
use queen_types::limits::GROUPS_MAX;
use queen_types::{QueueName, TenantId};

use super::broker::{Broker, IDLE_MS, brokers, delete_group, large, lease, pop, small};
use super::cores::MeshConfig;
use super::hops::{TENANT, config};
use crate::random::Random;

const PRESENCE: &str = r#"{"maxLength":1000,"policy":"dropOldest","ttlSeconds":30}"#;

#[test]
fn subscriber_holds_only_its_own_room() {
    for mut broker in brokers() {
        broker.take(lease("q", Some("b"), "other"));
        broker.stream("a").unwrap();
    }
}

#[test]
fn rooms_cost_nothing_for_the_groups_of_other_rooms() {
    for mut broker in brokers() {
        broker.configure("q", PRESENCE);
        for number in 0..2_400 {
            broker.take(pop("q", Some(&(number / 2).to_string()), &number.to_string()));
        }
        assert_eq!(broker.mesh.registry.cursors(), 2_400);
        let visits: u64 = broker.mesh.cores.iter().map(|core| core.shard().ring_visits()).sum();
        assert!(visits < 2_400 * 5, "{visits}");
        broker.push("q", "7", small(1)).unwrap();
        assert_eq!(["14", "15"].map(|group| broker.take(pop("q", Some("7"), group)).len()), [1, 1]);
        assert_eq!(broker.length("q"), Some(0));

        broker.sleep(IDLE_MS);
        assert_eq!(broker.mesh.registry.peek(TENANT, "q").unwrap().group_count(), 0);
    }
}

#[test]
fn replaced_cache_gives_way_in_any_partition() {
    for (held, pushed) in
        [(None, "a"), (None, "new"), (Some("a"), "a"), (Some("a"), "b"), (Some("a"), "c")]
    {
        for mut broker in brokers() {
            broker.take(pop("q", held, "old"));
            broker.push("q", "a", small(7_000)).unwrap();
            broker.keep_reading(IDLE_MS);
            broker.push("q", pushed, small(5_000)).unwrap();
            assert_eq!((broker.dropped(), broker.removed(Removal::Cursors)), (7_000, 0));
            broker.stream(pushed).unwrap();
        }
    }
}

#[test]
fn deleting_a_group_after_a_skip_drops_nothing_as_abandoned() {
    for mut broker in brokers() {
        broker.take(pop("q", Some("a"), "old"));
        broker.push("q", "a", small(8_000)).unwrap();
        broker.keep_reading(IDLE_MS + 1_000);
        broker.push("q", "a", small(8_000)).unwrap();
        assert_eq!(broker.dropped(), 8_000);
        broker.call(delete_group("old")).unwrap();

        let Pop { queue, group, .. } = pop("q", None, "deleted");
        broker.take(pop("q", Some("a"), "deleted"));
        broker.push("q", "a", small(10)).unwrap();
        broker.keep_reading(0);
        broker.call(Command::DeleteGroup { queue, group }).unwrap();
        broker.keep_reading(0);
        assert_eq!((broker.length("q"), broker.dropped()), (Some(0), 8_000));
    }
}

#[test]
fn cursor_that_is_in_nobodys_way_stays() {
    for mut broker in brokers() {
        broker.take(pop("q", Some("a"), "away"));
        broker.push("q", "a", small(100)).unwrap();
        broker.keep_reading(3 * IDLE_MS);
        assert_eq!(broker.take(pop("q", Some("a"), "away")).len(), 100);
    }
}

#[test]
fn visitor_that_changes_rooms_leaves_the_old_one() {
    for first in [Some("a"), None] {
        for mut broker in brokers() {
            broker.take(pop("q", first, "visitor"));
            for _ in 0..3 {
                broker.take(pop("q", Some("b"), "visitor"));
                broker.keep_reading(IDLE_MS / 2);
            }
            broker.push("q", "b", small(1)).unwrap();
            broker.take(pop("q", Some("b"), "live"));
            broker.stream("a").unwrap();
            assert_eq!(broker.take(pop("q", Some("b"), "visitor")).len(), 1);
        }
    }
}

#[test]
fn group_that_acks_gives_way_only_where_loss_is_allowed() {
    for (options, away_ms, gives_way) in [
        ("{}", 3 * IDLE_MS, false),
        (r#"{"ttlMs":600000}"#, 500_000, false),
        (r#"{"ttlMs":600000}"#, 600_000, true),
        (r#"{"ttlMs":30000}"#, 200_000, false),
        (r#"{"policy":"dropOldest"}"#, IDLE_MS, true),
    ] {
        for partition in [Some("a"), None] {
            for mut broker in brokers() {
                broker.configure("q", options);
                broker.take(lease("q", partition, "worker"));
                broker.keep_reading(away_ms);
                assert_eq!(broker.stream("a").is_ok(), gives_way, "{options} {away_ms}");
                let (pending, skipped) = broker.backlog("worker").unwrap();
                assert_eq!(pending + skipped, if gives_way { 30_000 } else { 10_000 });
            }
        }
    }
}

#[test]
fn full_queue_names_the_group_or_partition_on_any_shard() {
    for mut broker in brokers() {
        let assert_names = |broker: &mut Broker, expected: &str| {
            broker.sleep(2_000);
            for (attempt, partition) in ["b", "c", "d", "e"].into_iter().enumerate() {
                let text = broker.push("q", partition, small(1)).unwrap_err().to_string();
                assert!(attempt == 0 || text.contains(expected), "{text}");
            }
        };
        broker.push("q", "a", small(9_999)).unwrap();
        broker.push("q", "b", small(1)).unwrap();
        assert_names(&mut broker, r#""a" holds 9999 of the messages, and no group reads it"#);
        broker.take(Pop { batch: 1, ..lease("q", Some("a"), "slow") });
        broker.take(pop("q", Some("a"), "fast"));
        assert_names(&mut broker, r#"waits for group "slow""#);
    }
}

#[test]
fn lease_and_parked_pop_count_as_use() {
    for partition in [Some("a"), None] {
        for mut broker in brokers() {
            broker.configure("q", r#"{"ttlMs":10000,"leaseSeconds":500}"#);
            broker.push("q", "a", small(1)).unwrap();
            assert_eq!(broker.take(lease("q", partition, "worker")).len(), 1);
            broker.sleep(20_000);
            broker.submit(Command::Pop(Pop {
                wait_ms: Some(480_000),
                ..pop("q", partition, "parked")
            }));
            for _ in 0..2 {
                broker.sleep(350_000);
                assert!(broker.stream("a").is_err());
                broker.take(Pop { batch: 1, ..pop("q", partition, "parked") });
                assert_eq!(broker.removed(Removal::Cursors), 0);
                broker.sleep(10_000);
                for group in ["parked", "live"] {
                    broker.submit(Command::Pop(Pop {
                        wait_ms: Some(200_000),
                        ..pop("q", partition, group)
                    }));
                }
            }
        }
    }
}

#[test]
fn abandoned_cursors_keep_the_messages_that_no_group_has_read() {
    for mut broker in brokers() {
        broker.take(pop("q", Some("a"), "first"));
        broker.push("q", "a", small(6_000)).unwrap();
        broker.take(pop("q", Some("a"), "second"));
        broker.push("q", "a", small(10)).unwrap();
        broker.sleep(IDLE_MS);
        broker.push("q", "b", small(5_000)).unwrap();
        assert_eq!(broker.length("q"), Some(5_010));
    }
}

#[test]
fn visitors_that_have_left_make_room_for_new_ones() {
    for partition in [Some("a"), None] {
        for mut broker in brokers().skip(1).take(1) {
            broker.configure("q", PRESENCE);
            broker.keep_reading(0);
            (1..GROUPS_MAX).for_each(|it| _ = broker.take(pop("q", partition, &it.to_string())));
            assert!(broker.call(Command::Pop(pop("q", Some("b"), "next"))).is_err());
            broker.keep_reading(IDLE_MS);
            broker.take(pop("q", Some("b"), "next"));
            assert_eq!(broker.mesh.registry.cursors(), 2);
        }
    }
}

#[test]
fn unread_queues_go_oldest_first() {
    for (payloads, count) in [(small(1), 8_000), (small(100), 2_000), (large(100_000), 300)] {
        for mut broker in brokers() {
            broker.configure("declared", "{}");
            broker.take(lease("acks", None, "workers"));
            for queue in ["declared", "acks", "refused"] {
                broker.push(queue, "a", small(1)).unwrap();
            }
            for number in 0..count {
                broker.push(&number.to_string(), "a", payloads.clone()).unwrap();
                if number % (count / 50) == 0 {
                    broker.push("refused", "a", small(10_000)).unwrap_err();
                    broker.sleep(IDLE_MS / 2);
                }
            }
            let exists =
                Vec::from_iter((0..count).map(|it| broker.length(&it.to_string()).is_some()));
            let removed = exists.iter().filter(|&&it| !it).count();
            assert!(exists.is_sorted() && removed > 0 && count - removed > count / 15, "{removed}");
            assert_eq!(broker.removed(Removal::Queues), removed as u64);
            assert_eq!(broker.dropped(), (removed * payloads.len()) as u64);
            assert_eq!(["declared", "acks", "refused"].map(|it| broker.length(it)), [Some(1); 3]);
            broker.check();
        }
    }
}

#[test]
fn full_broker_recovers_unless_the_idle_time_is_zero() {
    for idle_ms in [IDLE_MS, 0] {
        let mut broker = Broker::new(5, false, idle_ms);
        broker.take(pop("q", None, "old"));
        (0..).find(|it: &u32| broker.push(&it.to_string(), "a", large(100_000)).is_err());
        broker.keep_reading(IDLE_MS);
        assert_eq!(broker.removed(Removal::Queues), 0);
        assert_eq!(broker.stream("a").is_ok(), idle_ms > 0);

        let before = broker.removed(Removal::Queues);
        broker.push("new", "a", large(9 << 20)).unwrap_err();
        assert_eq!(broker.removed(Removal::Queues), before, "the push can never fit");
        assert_eq!(broker.push("new", "a", large(7 << 20)).is_ok(), idle_ms > 0);
    }
}

#[test]
fn queue_that_was_in_use_during_a_shortage_goes_once_it_is_idle() {
    for mut broker in brokers() {
        broker.push("old", "a", large(3 << 20)).unwrap();
        broker.sleep(IDLE_MS + 1_000);
        broker.push("old", "a", small(1)).unwrap();

        broker.sleep(IDLE_MS / 2);
        broker.push("new", "a", large(6 << 20)).unwrap_err();
        assert_eq!(broker.length("old"), Some(2));

        broker.sleep(IDLE_MS / 2 + 1_000);
        broker.push("new", "a", large(6 << 20)).unwrap();
        assert_eq!(broker.length("old"), None);
    }
}

#[test]
fn queue_that_had_to_stay_goes_after_its_group_is_deleted() {
    for mut broker in brokers() {
        broker.take(lease("old", None, "workers"));
        broker.push("old", "a", large(3 << 20)).unwrap();
        broker.sleep(IDLE_MS + 1_000);
        broker.push("new", "a", large(6 << 20)).unwrap_err();

        let Pop { queue, group, .. } = pop("old", None, "workers");
        broker.call(Command::DeleteGroup { queue, group }).unwrap();
        broker.sleep(2 * IDLE_MS);
        broker.push("new", "a", large(6 << 20)).unwrap();
    }
}

#[test]
fn queues_that_must_stay_do_not_delay_a_refusal() {
    let mut broker = Broker::new(5, false, IDLE_MS);
    for name in ["a", "b", "c", "d"] {
        broker.take(lease(name, None, "workers"));
        broker.push(name, name, large(2 << 20)).unwrap();
    }
    broker.sleep(IDLE_MS + 1_000);
    let start = broker.mesh.now;
    broker.push("other", "a", small(1)).unwrap_err();
    assert!(broker.mesh.now < start.after_ms(100));
}

#[test]
fn default_group_that_acks_keeps_its_idle_partition() {
    let mut broker = Broker::new(1, false, IDLE_MS);
    broker.configure("q", "{}");
    broker.take(pop("q", Some("a"), "live"));
    broker.take(lease("q", Some("a"), queen_types::QUEUE_MODE_GROUP));
    broker.sleep(3 * IDLE_MS);
    assert!(broker.stream("a").is_err());
}

#[test]
fn full_queue_blames_old_or_large_messages_rather_than_many() {
    for (options, wait_ms) in [(r#"{"maxLength":7}"#, 60_000), (r#"{"maxBytes":403}"#, 0)] {
        let mut broker = Broker::new(1, false, IDLE_MS);
        broker.configure("q", options);
        for partition in ["a", "b", "c", "d"] {
            broker.take(lease("q", Some(partition), "stopped"));
            broker.push("q", partition, large(100)).unwrap();
        }
        broker.sleep(wait_ms);
        broker.take(pop("q", Some("e"), "healthy"));
        broker.push("q", "e", small(3)).unwrap();
        let text = broker.push("q", "e", small(1)).unwrap_err().to_string();
        assert!(text.contains("stopped"), "{text}");
    }
}

#[test]
fn abandoned_cursor_gives_its_memory_to_other_queues() {
    let mut broker = Broker::new(5, false, IDLE_MS);
    broker.take(pop("q", None, "old"));
    broker.push("q", "a", large(5 << 20)).unwrap();
    broker.keep_reading(IDLE_MS);
    broker.push("other", "a", large(5 << 20)).unwrap();
    assert_eq!(broker.length("q"), Some(0));
}

#[test]
fn tenant_at_its_grant_loses_only_its_own_queues() {
    for (max_bytes, max_queues) in [(Some(10_000), None), (None, Some(5))] {
        let mut broker = Broker::new(3, true, IDLE_MS);
        broker.push("bystander", "a", small(1)).unwrap();
        broker.tenant = TenantId::from_u128(99);
        let grant = Grant { enabled: true, max_bytes, max_queues, messages_per_second: None };
        broker.mesh.registry.set_grants(vec![(broker.tenant, grant)]);
        for number in 0..30 {
            broker.push(&number.to_string(), "a", large(1_000)).unwrap();
            broker.sleep(IDLE_MS / 2);
        }
        assert_eq!(broker.length("25"), Some(1));
        assert!(broker.mesh.registry.peek(TENANT, "bystander").is_some());
    }
}

#[test]
fn other_tenants_never_make_room_in_a_quiet_one() {
    for payloads in [large(100_000), vec![bytes::Bytes::new(); 1_000]] {
        let mut broker = Broker::new(3, true, IDLE_MS);
        broker.push("jobs", "a", small(100)).unwrap();
        broker.sleep(2 * IDLE_MS);
        for tenant in 90..99 {
            if broker.mesh.registry.overhead().storage_fill() > 0.87 {
                break;
            }
            broker.tenant = TenantId::from_u128(tenant);
            (0..).find(|it: &u32| broker.push(&it.to_string(), "a", payloads.clone()).is_err());
        }
        // The quiet tenant is within its share, so its own commands delete nothing either.
        broker.tenant = TENANT;
        broker.sleep(IDLE_MS);
        for _ in 0..10 {
            broker.push("other", "a", small(1)).unwrap();
            broker.sleep(20);
        }
        assert_eq!(broker.length("jobs"), Some(100));
    }
}

#[test]
fn tenant_whose_share_has_shrunk_loses_nothing_by_reading() {
    let mut broker = Broker::new(3, true, IDLE_MS);
    let queues = Vec::from_iter((0..32).map(|it| format!("jobs.{it}")));
    queues.iter().for_each(|queue| broker.push(queue, "a", small(1_000)).unwrap());
    broker.sleep(2 * IDLE_MS);
    broker.tenant = TenantId::from_u128(99);
    (0..).find(|it: &u32| broker.push(&it.to_string(), "a", small(1_000)).is_err());
    broker.tenant = TENANT;
    for _ in 0..10 {
        broker.sleep(20);
        _ = broker.call(Command::Pop(pop("other", None, "worker")));
    }
    assert!(queues.iter().all(|queue| broker.length(queue) == Some(1_000)));
}

/// Every subscriber that returns within the idle time must get all messages since its last pop, once.
#[test]
fn subscribers_that_come_and_go_miss_nothing_and_leak_nothing() {
    const ROOMS: [&str; 4] = ["a", "b", "c", "Default"];
    let mut dropped = 0;
    for seed in 0..crate::default_seeds(300) {
        let mut random = Random::new(seed);
        let cores = random.between(1, 4) as u16;
        let config = MeshConfig { cores, idle_ms: IDLE_MS, queue_length: 12, ..config() };
        let mut broker = Broker::with_config(config, random.chance(30));
        // The last pop of each group and room, and the messages pushed since.
        let mut cursors = BTreeMap::<_, (_, BTreeSet<Bytes>)>::new();
        for step in 0..400 {
            let room = *random.pick(&ROOMS);
            let payload = Bytes::from(format!("{room} {step}"));
            if broker.push("q", room, vec![payload.clone()]).is_ok() {
                let readers = cursors.iter_mut().filter(|((_, it), _)| *it == room);
                readers.for_each(|(_, (_, unread))| _ = unread.insert(payload.clone()));
            }
            broker.sleep(*random.pick(&[0, 0, 0, 1_000, 20_000, 70_000, 200_000]));

            let group = step / 40 + random.below(4);
            let room = random.chance(85).then(|| *random.pick(&ROOMS));
            let now = broker.mesh.now;
            let received = broker.take(pop("q", room, &group.to_string()));
            for room in ROOMS.into_iter().filter(|&it| room.is_none_or(|room| room == it)) {
                if let Some((at, unread)) = cursors.insert((group, room), (now, BTreeSet::new()))
                    && at.after_ms(IDLE_MS) > now
                {
                    let received = received.iter().filter(|it| it.starts_with(room.as_bytes()));
                    assert_eq!(BTreeSet::from_iter(received.cloned()), unread, "seed {seed}");
                }
            }
            broker.check();
            let queue = broker.mesh.registry.peek(TENANT, "q").unwrap();
            assert_eq!(queue.cursors() as usize, broker.mesh.registry.cursors(), "seed {seed}");
        }
        broker.sleep(IDLE_MS);
        broker.take(pop("q", None, "last"));
        assert_eq!(broker.push("q", "a", small(12)), Ok(()), "seed {seed}");
        broker.call(Command::Delete(QueueName::new("q").unwrap())).unwrap();
        assert_eq!(broker.mesh.registry.cursors(), 0, "seed {seed}");
        dropped += broker.dropped();
    }
    assert!(dropped > 0);
}

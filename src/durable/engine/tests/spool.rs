//! Deduplication during a spool replay, and the order of pushes that are about to be spooled.

use super::*;
use crate::engine::batch_policy::BatchPolicy;
use crate::status::SpooledPartitions;

const WINDOW_MS: i64 = 3_600_000;

/// A replay step of ids with their acceptance times, which starts at position `from`.
fn replay_accepted(from: u64, accepted: &[(&str, i64)]) -> Command {
    let items = Vec::from_iter(accepted.iter().map(|(id, _)| item(id)));
    let Command::ReplaySpool(mut replay) = spool_replay(&items) else { unreachable!() };
    for (entry, (_, accepted_us)) in replay.entries.iter_mut().zip(accepted) {
        entry.record.created_us = *accepted_us;
    }
    replay.from = from;
    replay.to += from;
    Command::ReplaySpool(replay)
}

#[test]
#[ignore = "slow"]
fn dedup_window_is_measured_from_acceptance() {
    warm_and_cold(|engine| {
        engine.push("retried reused");
        let retried_us = engine.now_us + 1;
        engine.advance(WINDOW_MS / 2);
        // The originals are several pages of hashes away from the end.
        engine.fill(100_000, |n| n.to_string());
        engine.advance(WINDOW_MS / 2 + 1);
        let reused_us = engine.now_us;
        engine.advance(2 * WINDOW_MS);
        engine.push("live");
        let step = replay_accepted(0, &[("retried", retried_us), ("reused", reused_us)]);
        engine.call(step).unwrap();
        assert_eq!(
            engine.push("next"),
            [queued(100_004)],
            "only the id that was reused after the window is stored again"
        );
    });
}

#[test]
fn replay_loads_an_earlier_window_once() {
    let mut engine = Harness::new(AMPLE_BYTES);
    engine.fill(20_000, |n| n.to_string());
    let accepted_us = engine.now_us;
    engine.advance(2 * WINDOW_MS);
    engine.restart();
    for step in 0..10 {
        let id = format!("spooled-{step}");
        engine.call(replay_accepted(step, &[(&id, accepted_us)])).unwrap();
        engine.push(&format!("live-{step}"));
        engine.advance(100);
    }
    assert!(engine.store.bytes_read < 2 * 20_000 * size_of::<u64>());
}

fn hash(partition: &str) -> u64 {
    partition_hash(TenantId::DEFAULT, "q", partition)
}

/// Requests 1, 2 and 5 share a partition with `a`, directly or not. The others are independent of it.
fn mixed_requests() -> [EngineRequest; 5] {
    [
        (request_id(1), push("a/1 b/1")),
        (request_id(2), push("b/2")),
        (request_id(3), push("c/3")),
        (request_id(4), Command::Pop(pop("q/a"))),
        (RequestId::forwarded(0, 0, 5), push("a/5")),
    ]
    .map(|(request_id, command)| EngineRequest::new(request_id, TenantId::DEFAULT, command))
}

fn numbers(requests: impl IntoIterator<Item = EngineRequest>) -> Vec<u64> {
    requests.into_iter().map(|one| one.request_id.request).collect()
}

#[test]
fn only_pushes_behind_the_spool_wait_for_replay() {
    let mut queue = mixed_requests().into();
    let spooled = SpooledPartitions::default();
    spooled.add(hash("a"), 0, 1);
    let batch = BatchPolicy::take_during_replay(&mut queue, &spooled);
    assert_eq!(numbers(batch), [3, 4]);
    assert_eq!(numbers(queue), [1, 2, 5]);
}

#[test]
fn pushes_that_share_a_partition_leave_the_scheduler_together() {
    for is_blocked in [false, true] {
        let mut engine = Harness::new(AMPLE_BYTES);
        for request in mixed_requests() {
            engine.scheduler.submit(request, engine.now_us);
        }
        if is_blocked {
            engine.run_batch();
        }
        let taken = engine.scheduler.take_pushes(vec![hash("a")]);
        let mut taken = numbers(taken);
        taken.sort_unstable();
        assert_eq!(taken, [1, 2, 5]);
        engine.run();
        assert_eq!(Vec::from_iter(engine.outcomes.into_keys()), [3, 4]);
    }
}

#[test]
fn many_spooled_partitions_delay_only_their_tenant() {
    let of_other = |partition| partition_hash(TenantId::from_u128(10), "q", partition);
    let spooled = SpooledPartitions::default();
    spooled.add(of_other("a"), 0, 8);
    (1..100).for_each(|n| spooled.add(hash(&n.to_string()), n, 8));
    assert!(spooled.contains_any(&[hash("1")]));
    assert!(spooled.contains_any(&[of_other("a")]));
    assert!(!spooled.contains_any(&[of_other("b")]));
}

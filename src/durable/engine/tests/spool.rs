//! Deduplication during a spool replay, and the order of pushes that are about to be spooled.

use super::*;

const WINDOW_MS: i64 = 3_600_000;

/// A replay step of ids with their acceptance times, which starts at position `from`.
fn replay_accepted(from: u64, accepted: &[(&str, i64)]) -> Command {
    let items = Vec::from_iter(accepted.iter().map(|(id, _)| item(id)));
    let Command::ReplaySpool(mut replay) = spool_replay(&items) else {
        unreachable!()
    };
    for (entry, (_, accepted_us)) in replay.entries.iter_mut().zip(accepted) {
        entry.record.created_us = *accepted_us;
    }
    (replay.from, replay.to) = (from, from + replay.to);
    Command::ReplaySpool(replay)
}

#[test]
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
        engine
            .call(replay_accepted(step, &[(&id, accepted_us)]))
            .unwrap();
        engine.push(&format!("live-{step}"));
        engine.advance(100);
    }
    assert!(engine.store.bytes_read < 2 * 20_000 * size_of::<u64>());
}

//! The cost of ids that the broker generates, and the misses of a full dedup cache.

use super::*;

const STORED: usize = 20_000;

fn generated() -> PushItem {
    let message_id = Uuid::new_v4();
    PushItem { message_id, has_generated_id: true, ..item(&message_id.to_string()) }
}

/// A restarted engine whose partition has many messages in the window, all ten minutes old.
fn restarted(dedup_bytes: usize) -> Harness {
    let mut engine = Harness::new(AMPLE_BYTES);
    engine.fill(STORED, |n| n.to_string());
    engine.advance(600_000);
    engine.settings.cache.dedup_bytes = dedup_bytes;
    engine.restart();
    engine
}

#[test]
#[ignore = "slow"]
fn generated_ids_read_no_hashes_and_are_deduplicated_when_sent_again() {
    let commands: [fn(PushItem) -> Command; 3] = [
        |item| Command::Push(vec![item]),
        |item| spool_replay(&[item]),
        |item| {
            Command::Transaction(Transaction {
                operations: vec![TransactionOp::Push(item)],
                required_leases: Vec::new(),
                kv: Vec::new(),
                timers: Vec::new(),
            })
        },
    ];
    for command in commands {
        for dedup_bytes in [AMPLE_BYTES, 0] {
            let mut engine = restarted(dedup_bytes);
            let item = generated();
            engine.call(command(item.clone())).unwrap();
            assert_eq!(engine.store.bytes_read, 0);
            assert_eq!(engine.push(&item.transaction_id), [duplicate(STORED as i64)]);
        }
    }
}

#[test]
fn generated_id_is_added_to_an_existing_index() {
    warm_and_cold(|engine| {
        engine.push("first");
        let item = generated();
        engine.call(Command::Push(vec![item.clone()])).unwrap();
        assert_eq!(engine.push(&item.transaction_id), [duplicate(1)]);
    });
}

#[test]
fn spooled_generated_id_that_a_client_sent_again_is_stored_once() {
    warm_and_cold(|engine| {
        let item = generated();
        let mut replay = spool_replay(std::slice::from_ref(&item));
        let Command::ReplaySpool(step) = &mut replay else { unreachable!() };
        // The clock of the broker that spooled it is 30 s ahead.
        step.entries[0].record.created_us = engine.now_us + 30_000_000;
        engine.push(&item.transaction_id);
        engine.advance(600_000);
        engine.call(replay).unwrap();
        assert_eq!(engine.push("next"), [queued(1)]);
    });
}

#[test]
fn only_a_full_cache_counts_misses() {
    for (dedup_bytes, is_full) in [(AMPLE_BYTES, false), (16 << 10, true)] {
        let mut engine = restarted(dedup_bytes);
        engine.push("first");
        engine.push("second");
        assert_eq!(engine.dedup_misses > 0, is_full);

        engine.dedup_misses = 0;
        engine.configure(|options| options.dedup_window_s = Set(60));
        engine.push("third");
        assert_eq!(engine.dedup_misses, 0, "a shorter window is the remedy");
    }
}

#[test]
fn partitions_that_evict_each_other_count_misses() {
    let mut engine = Harness::new(16 << 10);
    for id in ["first", "second"] {
        assert_eq!(engine.dedup_misses, 0);
        engine.fill(200, |n| format!("{n}/{id}"));
    }
    assert!(engine.dedup_misses > 0);
}

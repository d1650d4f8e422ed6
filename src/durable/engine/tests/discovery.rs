//! Pops by namespace: more queues than the engine keeps in their rotation, and queues that are new.

use std::collections::BTreeSet;

use super::*;
use crate::engine::budget::PinBudget;
use crate::storage::{DISCOVERY_PAGE_QUEUES, Selector};

const QUEUES: usize = 12 * DISCOVERY_PAGE_QUEUES;

fn next_batch() -> Pop {
    Pop { batch: 16, ..auto_ack(pop("n.*")) }
}

fn rotation_length(engine: &mut Harness) -> usize {
    let cache = &mut engine.scheduler.cache;
    let key = cache.discovery_key(&Selector::new(TenantId::DEFAULT, "n", "", "g"));
    cache.discovery(key).ready.len()
}

#[test]
fn busy_queues_do_not_starve_those_outside_the_rotation() {
    let mut engine = Harness::new(AMPLE_BYTES);
    engine.fill(QUEUES, |n| format!("n.{n}/p/first"));
    let mut served = BTreeSet::new();
    for round in 0..2 * QUEUES / 4 {
        let Ok(Reply::Popped(popped)) = engine.call(Command::Pop(next_batch())) else {
            panic!("the pop was rejected")
        };
        assert!(rotation_length(&mut engine) <= 9 * DISCOVERY_PAGE_QUEUES);
        let queues = Vec::from_iter(popped.claims.iter().map(|claim| claim.queue.clone()));
        engine.fill(queues.len(), |n| format!("{}/p/{round}", queues[n]));
        served.extend(queues);
        if served.len() == QUEUES {
            return;
        }
    }
    panic!("only {} queues were served", served.len());
}

#[test]
fn pop_is_empty_only_after_every_queue_is_consumed() {
    let mut engine = Harness::new(AMPLE_BYTES);
    for round in 0..2 {
        engine.fill(QUEUES, |n| format!("n.{n}/p/{round}"));
        let counts = std::iter::repeat_with(|| engine.pop(next_batch()).len());
        assert_eq!(counts.take_while(|&count| count > 0).sum::<usize>(), QUEUES);
    }
    let waiting = engine.park(next_batch());
    engine.push("n.99/p/last");
    assert_eq!(engine.received(waiting), ["last"]);
}

/// Restarts with consumed queues, of which only a part fits in the cache and in the pin budget.
fn with_small_cache(queues: usize, groups: usize) -> Harness {
    let mut engine = Harness::new(AMPLE_BYTES);
    engine.fill(queues, |n| format!("n.{n}/p/first"));
    for group in 0..groups {
        let pop = Pop { group: group.to_string().into(), ..next_batch() };
        while !engine.pop(pop.clone()).is_empty() {}
    }
    let bytes = queues * (500 + 100 * groups);
    engine.settings.cache.metadata_bytes = bytes;
    engine.restart();
    engine.scheduler.pin_budget = PinBudget::new(bytes, false);
    engine
}

#[test]
fn loads_of_a_large_push_do_not_keep_long_polls_busy() {
    const PUSHED_QUEUES: usize = 60;
    for (groups, workers) in [(1, 32), (12, 1)] {
        let mut engine = with_small_cache(PUSHED_QUEUES, groups);
        for worker in 0..groups * workers {
            let group = (worker % groups).to_string().into();
            engine.submit(Command::Pop(Pop { group, wait_ms: Some(60_000), ..next_batch() }));
        }
        // The pops are still searching when the push arrives.
        (0..20).for_each(|_| _ = engine.run_once());
        let items = (0..PUSHED_QUEUES).map(|n| item(&format!("n.{n}/p/second")));
        engine.call(Command::Push(items.collect())).unwrap();
        assert!(engine.outcomes.len() >= groups, "the pops receive the messages");
    }
}

/// Each load reads before the batch that is planned while it runs, as with a real worker.
#[test]
fn queue_that_is_created_during_a_first_pop_gets_the_group() {
    for (push_step, pop_step) in (0..9).flat_map(|push| (0..9).map(move |pop| (push, pop))) {
        let mut engine = Harness::new(AMPLE_BYTES);
        // The pop ends with this message, and so need not examine the new queue.
        engine.push("n.old/p/a");
        let mut running = Vec::new();
        for step in 0..30 {
            if step == pop_step {
                engine.submit(Command::Pop(Pop { batch: 1, ..next_batch() }));
            }
            if step == push_step {
                engine.submit(push("n.new/p/b"));
            }
            engine.run_batch();
            std::mem::take(&mut running).into_iter().for_each(|job| engine.deliver(job));
            for job in std::mem::take(&mut engine.jobs) {
                running.push(job.run(Ok(&mut engine.store)));
            }
        }
        assert_eq!(
            (engine.outcomes.len(), engine.store.groups.len()),
            (2, 2),
            "{push_step} {pop_step}"
        );
    }
}

#[test]
fn queue_is_still_watched_after_a_pop_has_expired_its_messages() {
    let mut engine = Harness::new(AMPLE_BYTES);
    let next = || Pop { batch: 1, ..next_batch() };
    let items = ["n.0/p/a", "n.0/p/b"].map(|path| PushItem { ttl_ms: Some(0), ..item(path) });
    engine.call(Command::Push(items.into())).unwrap();
    engine.advance(1_000);
    assert_eq!(engine.pop(next()), NOTHING);
    engine.push("n.0/p/c");
    assert_eq!(engine.pop(next()), ["c"]);
}

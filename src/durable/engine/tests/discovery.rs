//! Pops by namespace that match more queues than the engine keeps in their rotation.

use std::collections::BTreeSet;

use super::*;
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
    for round in 0..2 * QUEUES / 16 {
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

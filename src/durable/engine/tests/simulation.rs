//! Random interleavings of requests, delayed loads, evictions, admin writes and failed commits.

use proptest::prelude::*;

use super::failures::{Lock, lock_queue, statement_error};
use super::*;
use crate::admin::LockScope;
use crate::engine::budget::PinBudget;

#[derive(Default)]
struct Model {
    /// The offset of each message and the request that stored it, by path.
    stored: BTreeMap<String, (i64, u64)>,
    /// By partition id: the next offset to deliver, and whether the partition is leased.
    cursors: BTreeMap<i64, (i64, bool)>,
}

impl Model {
    /// Checks the replies in commit order, and acks what was delivered.
    fn observe(&mut self, engine: &mut Harness) {
        let mut outcomes = Vec::from_iter(std::mem::take(&mut engine.outcomes));
        // An ack can wake an older pop in the same batch.
        outcomes.sort_by_key(|(_, (request, _))| !matches!(*request.command, Command::Ack(_)));
        for (number, (request, outcome)) in outcomes {
            match (*request.command, outcome) {
                (ack @ Command::Ack(_), RequestOutcome::Failed(_)) => _ = engine.submit(ack),
                (Command::Ack(acks), RequestOutcome::Done(Some(Ok(Reply::Acked(outcomes))))) => {
                    assert!(outcomes.iter().all(|outcome| outcome.error.is_none()));
                    for ack in acks {
                        self.cursors.entry(ack.partition_id.unwrap()).or_default().1 = false;
                    }
                }
                (Command::Push(items), RequestOutcome::Done(Some(Ok(Reply::Pushed(outcomes))))) => {
                    items
                        .iter()
                        .zip(outcomes)
                        .for_each(|(item, outcome)| self.pushed(number, item, outcome.status));
                }
                (Command::Pop(_), RequestOutcome::Done(Some(Ok(reply)))) => {
                    for claim in messages(reply).chunk_by(|a, b| a.partition_id == b.partition_id) {
                        let cursor = self.cursors.entry(claim[0].partition_id).or_default();
                        assert_eq!(*cursor, (claim[0].offset, false));
                        *cursor = (cursor.0 + claim.len() as i64, true);
                        engine.submit(Command::Ack(claim.iter().map(Message::ack).collect()));
                    }
                }
                (_, RequestOutcome::Failed(_) | RequestOutcome::Done(Some(Ok(_)))) => {}
                other => panic!("{other:?}"),
            }
        }
    }

    fn pushed(&mut self, request: u64, item: &PushItem, status: PushStatus) {
        let prefix = format!("{}/{}/", item.queue, item.partition);
        let path = format!("{prefix}{}", item.transaction_id);
        if let Some((offset, _)) = self.stored.get(&path) {
            return assert_eq!(status, duplicate(*offset));
        }
        let earlier =
            Vec::from_iter(self.stored.iter().filter(|(other, _)| other.starts_with(&prefix)));
        assert!(earlier.iter().all(|(_, (_, other))| *other <= request), "a push was overtaken");
        let offset = earlier.len() as i64;
        assert_eq!(status, queued(offset));
        self.stored.insert(path, (offset, request));
    }
}

fn simulate(queues: usize, cache_bytes: usize, pinned_bytes: usize, actions: &[(u8, usize)]) {
    let mut engine = Harness::new(cache_bytes);
    engine.scheduler.pin_budget = PinBudget::new(pinned_bytes, false);
    let mut model = Model::default();
    let mut delayed = Vec::new();
    let path = |n: usize| format!("ns.{}/{}/{}", n % queues, n / queues % 3, n / queues / 3 % 12);
    let long_poll =
        |target| Command::Pop(Pop { batch: 3, partitions: 2, wait_ms: Some(1), ..pop(target) });
    for &(action, n) in actions {
        match action {
            0..3 => _ = engine.submit(push(&format!("{} {}", path(n), path(n / 72)))),
            3..5 => {
                engine.submit(long_poll(["ns.0", "ns.1", "ns.0/1", "ns.*"][n % 4]));
            }
            5 if n % 4 == 0 => {
                engine.submit(lock_queue("ns.0"));
            }
            5 if n % 4 == 1 => {
                engine.submit(Command::admin(Lock(LockScope::Cursors {
                    queue: "ns.0".into(),
                    group: ["g", "other"][n / 4 % 2].into(),
                    partition: [None, Some("1".into())][n / 8 % 2].clone(),
                })));
            }
            6..12 => {
                delayed.extend(engine.jobs.remove(n % 2).map(|job| job.run(Ok(&mut engine.store))))
            }
            12..18 if !delayed.is_empty() => engine.deliver(delayed.remove(n % delayed.len())),
            _ => {
                engine.commit_hook =
                    if n % 16 == 0 { |_| statement_error(false) } else { |_| Ok(()) };
                engine.run_batch();
                model.observe(&mut engine);
            }
        }
    }
    // The clock stands still, so only signals can wake these pops.
    engine.commit_hook = |_| Ok(());
    delayed.into_iter().for_each(|finished| engine.deliver(finished));
    loop {
        (0..24).for_each(|_| _ = engine.submit(long_poll("ns.*")));
        let became_idle = (0..5_000).any(|_| {
            let is_busy = engine.run_once() || !engine.outcomes.is_empty();
            model.observe(&mut engine);
            !is_busy
        });
        assert!(became_idle);
        if engine.scheduler.waiting_pops() >= 24 {
            break;
        }
    }
    assert_eq!(
        model.cursors.values().map(|(next, _)| next).sum::<i64>(),
        model.stored.len() as i64
    );
    let waiting = engine.scheduler.waiting_pops();
    assert_eq!(engine.scheduler.abort(&DbError::Fenced).len(), waiting, "a request is stuck");
}

/// A push to two queues exceeds the pin budget, and each queue that it loads wakes a discovery pop.
#[test]
fn long_poll_does_not_starve_a_push_that_exceeds_the_pin_budget() {
    let actions = [
        (3, 3318),
        (12, 0),
        (0, 318),
        (6, 762),
        (0, 1658),
        (0, 966),
        (5, 2124),
        (12, 0),
        (6, 0),
        (3, 2431),
        (0, 2491),
    ];
    simulate(2, 0, 5_000, &actions);
}

/// Consumes a namespace whose messages expire, are delayed or reach `maxDeliveries`. A pop by name
/// must then find nothing that pops by namespace have missed.
fn compare_pops(is_cold: bool, actions: &[(u8, usize)]) {
    // Without a cache, two queues that both have a deadline would keep evicting each other.
    let (cache_bytes, queues) =
        if is_cold { (0, &["ns.0"][..]) } else { (AMPLE_BYTES, &["ns.0", "ns.1"][..]) };
    let mut engine = Harness::new(cache_bytes);
    let by_namespace = |batch| Pop { batch, lease_s: Some(1), ..pop("ns.*") };
    for (id, &(action, n)) in actions.iter().enumerate() {
        let queue = queues[n % queues.len()];
        match action {
            0..3 => {
                let ttl_ms = [None, Some(0), Some(0), Some(500)][n / 4 % 4];
                let item = PushItem { ttl_ms, ..item(&format!("{queue}/{}/{id}", n / 2 % 2)) };
                engine.call(Command::Push(vec![item])).unwrap();
            }
            3..6 => {
                let status = [AckStatus::Completed, AckStatus::Failed][n % 2];
                // The others are left to expire.
                for message in engine.pop(by_namespace([1, 1, 3][n % 3])).iter().take(n / 6 % 3) {
                    engine.ack(Ack { status, ..message.ack() });
                }
            }
            6 => {
                let changes = OptionChanges {
                    delay_s: Set([0, 2][n / 2 % 2]),
                    max_deliveries: Set([0, 1, 2][n / 4 % 3]),
                    ..OptionChanges::default()
                };
                let configure = Configure {
                    queue: queue.into(),
                    replace: false,
                    must_exist: false,
                    changes,
                    warnings: vec![],
                };
                engine.call(Command::Configure(Box::new(configure))).unwrap();
            }
            // From here on, messages also expire in the background.
            7 if n % 4 == 0 => engine.start_tickers(),
            _ => engine.advance([100, 600, 1_100][n % 3]),
        }
    }
    for queue in queues {
        engine.push(&format!("{queue}/0/last"));
    }
    // Every lease and delay ends.
    engine.advance(60_000);
    while !engine.pop(auto_ack(by_namespace(1))).is_empty() {}
    for queue in queues {
        assert_eq!(engine.pop(pop(queue)), NOTHING, "in {queue}");
    }
}

proptest! {
    #[test]
    fn pop_by_namespace_finds_what_a_pop_by_name_would(
        is_cold: bool,
        actions in prop::collection::vec((0..9_u8, 0..144_usize), 0..40),
    ) {
        compare_pops(is_cold, &actions);
    }

    #[test]
    #[ignore = "slow"]
    fn every_interleaving_is_lossless_and_ordered(
        // In tests, one step of a discovery pop examines four queues.
        queues in prop::sample::select(&[2, 2, 7][..]),
        cache_bytes in prop::sample::select(&[0, 2_500, 5_000, AMPLE_BYTES][..]),
        pinned_bytes in prop::sample::select(&[0, 5_000, AMPLE_BYTES][..]),
        actions in prop::collection::vec((0..22_u8, 0..5_184_usize), 0..500),
    ) {
        simulate(queues, cache_bytes, pinned_bytes, &actions);
    }
}

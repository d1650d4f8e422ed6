//! Timers and key expiry: races with the scans, failures, and the cost of rows that are not due.

use std::assert_matches;
use std::sync::Arc;

use super::failures::{lock_queue, statement_error};
use super::*;
use crate::queue::task::TaskKind;

const DAY_MS: i64 = 86_400_000;

pub(super) fn schedule(path: &str, delay_ms: i64) -> TimerOp {
    let item = item(path);
    TimerOp {
        queue: item.queue.into(),
        key: item.transaction_id.clone().into(),
        action: TimerAction::Schedule(Schedule {
            ttl_ms: None,
            partition: item.partition,
            delay_us: delay_ms * 1_000,
            transaction_id: item.transaction_id.into(),
            payload: item.payload,
            format: PayloadFormat::default(),
            producer: None,
        }),
    }
}

fn put(key: &str, ttl_ms: i64) -> KvOp {
    let action = KvAction::Put { value: "1".into(), ttl_us: Some(ttl_ms * 1_000) };
    KvOp {
        name: "put",
        namespace: "n".into(),
        key: key.into(),
        action,
        expect: None,
        required: false,
    }
}

impl Harness {
    pub(super) fn write(&mut self, kv: Vec<KvOp>, timers: Vec<TimerOp>) {
        self.call(Command::Transaction(Transaction { kv, timers, ..Transaction::default() }))
            .unwrap();
    }

    pub(super) fn start_tickers(&mut self) {
        self.tickers = Ticker::all(&self.settings).into();
        self.run();
    }
}

#[test]
fn timers_fire_in_due_order_and_never_early() {
    warm_and_cold(|engine| {
        engine.start_tickers();
        engine.configure(|options| options.encryption = Set(true));
        let waiting = engine.park(pop("q"));
        engine.write(vec![], vec![schedule("a", 1_001), schedule("b", 1_000)]);
        engine.advance(999);
        assert!(!engine.is_done(waiting));
        engine.advance(2);
        assert_eq!(engine.received(waiting), ["b", "a"]);
        assert!(engine.store.timers.is_empty());
    });
}

#[test]
fn timers_wait_for_the_spool_only_in_its_partitions() {
    warm_and_cold(|engine| {
        engine.start_tickers();
        // They fill more than one page of a scan.
        let ids = Vec::from_iter((1..=600).map(|number| number.to_string()));
        engine.write(vec![], ids.iter().zip(1..).map(|(id, ms)| schedule(id, ms)).collect());
        engine.write(vec![], vec![schedule("x/other", 700)]);
        engine.settings.spooled.add(partition_hash(engine.tenant, "q", "p"), 0, 10);
        engine.advance(1_000);
        engine.write(vec![], vec![schedule("already-due", 0)]);
        engine.advance(50);
        assert_eq!(engine.pop(auto_ack(pop("q"))), ["other"]);

        engine.settings.spooled.set_replayed(1);
        engine.advance(50);
        let expected = Vec::from_iter(ids.iter().map(String::as_str).chain(["already-due"]));
        assert_eq!(engine.pop(Pop { batch: 1_000, ..pop("q") }), expected);
    });
}

#[test]
fn too_many_held_timers_cause_no_busy_loop() {
    let mut engine = Harness::new(AMPLE_BYTES);
    engine.start_tickers();
    engine.write(vec![], (0..600).map(|n| schedule(&format!("{n}/{n}"), 1)).collect());
    engine.settings.spooled.set_loading(true);
    engine.advance(50);
    assert_eq!(engine.store.timers.len(), 600);
    engine.settings.spooled.set_loading(false);
    engine.advance(50);
    assert!(engine.store.timers.is_empty());
}

#[test]
fn writes_during_a_scan_take_precedence() {
    warm_and_cold(|engine| {
        engine.start_tickers();
        engine.write(
            vec![put("kept", 10), put("expired", 10)],
            ["cancelled", "moved", "due"].map(|id| schedule(id, 10)).into(),
        );
        engine.now_us += 1_000_000;
        engine.run_batch();
        let scans = Vec::from_iter(engine.jobs.drain(..).map(|job| job.run(Ok(&mut engine.store))));
        assert_eq!(scans.len(), 2);
        let cancel = TimerOp {
            action: TimerAction::Cancel { transaction_id: None },
            ..schedule("cancelled", 0)
        };
        engine.write(vec![put("kept", DAY_MS)], vec![cancel, schedule("moved", DAY_MS)]);
        scans.into_iter().for_each(|scan| engine.deliver(scan));
        engine.run();
        assert_eq!(engine.pop(auto_ack(pop("q"))), ["due"]);
        assert_eq!(engine.store.kv.len(), 1);
        engine.advance(DAY_MS);
        assert_eq!(engine.pop(pop("q")), ["moved"]);
        assert_eq!(engine.store.usage[&engine.tenant], Default::default());
    });
}

#[test]
fn rejected_timer_backs_off_alone_and_is_dead_lettered() {
    warm_and_cold(|engine| {
        engine.start_tickers();
        engine.commit_hook = |writes| {
            if writes.segments.iter().any(|row| row.payload.ends_with(b"bad\"")) {
                statement_error(false)
            } else {
                Ok(())
            }
        };
        engine.write(vec![], vec![schedule("x/bad", 1), schedule("good", 2)]);
        (0..10).for_each(|_| engine.advance(50));
        assert_eq!(engine.pop(pop("q")), ["good"]);
        (0..290).for_each(|_| engine.advance(50));
        assert_eq!(engine.store.timers.values().next().unwrap().attempts, 4);
        (0..40).for_each(|_| engine.advance(50));
        assert_eq!(&*engine.store.dead_letters[&1].group, "__timer__");
        assert!(engine.store.timers.is_empty());
    });
}

#[test]
fn backlog_count_delays_only_the_timers_of_its_queue() {
    warm_and_cold(|engine| {
        engine.configure(|options| options.max_size = Set(10));
        engine.push("stored");
        engine.write(vec![], vec![schedule("1", 100), schedule("other/p/2", 101)]);
        engine.write(vec![], vec![schedule("other/p/3", 900)]);
        engine.restart();
        engine.start_tickers();
        let mut counts = Vec::new();
        for _ in 0..50 {
            engine.now_us += 50_000;
            engine.run_once();
            let (slow, others) = engine.jobs.drain(..).partition(
                |job| matches!(job, EngineJob::Task(job) if job.task.kind == TaskKind::Read),
            );
            engine.jobs = others;
            counts.extend(slow);
        }
        assert_eq!((counts.len(), engine.store.timers.len()), (1, 1));
        engine.jobs.extend(counts);
        engine.run();
        assert_eq!(engine.pop(pop("q")), ["stored", "1"]);
    });
}

#[test]
fn locked_queue_delays_only_its_own_timers() {
    warm_and_cold(|engine| {
        engine.start_tickers();
        engine.write(vec![], vec![schedule("1", 1), schedule("other/p/2", 2)]);
        engine.submit(lock_queue("q"));
        engine.run_batch();
        let admin = std::mem::take(&mut engine.jobs);
        engine.advance(50);
        assert_eq!(engine.pop(pop("other")), ["2"]);
        engine.jobs = admin;
        engine.advance(50);
        assert_eq!(engine.pop(pop("q")), ["1"]);
    });
}

#[test]
#[ignore = "slow"]
fn cost_depends_only_on_what_is_due() {
    let [few, many] = [1, 100].map(|thousands| {
        let mut engine = Harness::new(AMPLE_BYTES);
        for thousand in 0..thousands {
            let names = (0..1_000).map(|index| format!("{thousand}-{index}"));
            let delay_ms = if thousand == 0 { 5_000 } else { DAY_MS };
            let (kv, timers) =
                names.map(|name| (put(&name, delay_ms), schedule(&name, delay_ms))).unzip();
            engine.write(kv, timers);
        }
        engine.restart();
        engine.work = 0;
        engine.start_tickers();
        (0..99).for_each(|_| engine.advance(50));
        assert_eq!(engine.store.reads, 4, "each ticker reads only once while idle");
        engine.advance(50);
        let left = (thousands - 1) * 1_000;
        assert_eq!((engine.store.kv.len(), engine.store.timers.len()), (left, left));
        (engine.work, engine.store.reads, engine.scheduler.cache.usage.bytes())
    });
    assert_eq!(few, many);
}

#[test]
fn scans_start_after_the_rows_that_earlier_ones_removed() {
    warm_and_cold(|engine| {
        engine.start_tickers();
        engine.configure(|options| options.message_ttl_ms = Set(100));
        let [first_end_us, ..] = ["a", "b", "c"].map(|id| {
            engine.write(vec![put(id, 1)], vec![schedule(id, 1)]);
            (0..2).for_each(|_| engine.advance(1_000));
            engine.now_us
        });
        assert_eq!(engine.store.dead_letters.len(), 3);
        for kind in [DueKind::Timers, DueKind::ExpiredKeys, DueKind::ExpiredMessages] {
            assert!(engine.store.scanned_from_us[kind as usize] >= first_end_us, "{kind:?}");
        }
    });
}

#[test]
fn overdue_timer_that_is_stored_during_a_scan_fires() {
    warm_and_cold(|engine| {
        engine.start_tickers();
        engine.write(vec![], vec![schedule("scanned", 10)]);
        engine.now_us += 1_000_000;
        engine.run_batch();
        let scan = engine.jobs.pop_front().unwrap().run(Ok(&mut engine.store));
        engine.scheduler.fires_timers = false;
        engine.write(vec![], vec![schedule("overdue", -DAY_MS)]);
        engine.scheduler.fires_timers = true;
        engine.deliver(scan);
        engine.advance(50);
        assert_eq!(engine.pop(pop("q")), ["scanned", "overdue"]);
    });
}

#[test]
fn get_many_loads_little_more_than_it_returns() {
    warm_and_cold(|engine| {
        // The odd keys are absent.
        let keys = Vec::from_iter((0..1_024).map(|index| Arc::from(format!("{index:04}"))));
        let action = KvAction::Put { value: "1".repeat(16 << 10).into(), ttl_us: None };
        let puts = keys
            .iter()
            .step_by(2)
            .map(|key: &Arc<str>| KvOp { action: action.clone(), ..put(key, 0) });
        engine.write(puts.collect(), vec![]);
        engine.restart();
        let action = KvAction::GetMany(keys.iter().rev().cloned().collect());
        let ops = vec![KvOp { action, ..put("", 0) }];
        let Ok(Reply::Kv(Ok(results))) = engine.call(Command::Kv { ops, is_single: false }) else {
            panic!("the read was rejected")
        };
        let KvOutcome::Many { page, missing } = &results[0].outcome else {
            panic!("{:?}", results[0])
        };
        assert!(page.rows.iter().map(|row| &row.0).eq(keys[..511].iter().step_by(2)));
        assert!(missing.iter().rev().eq(keys[1..511].iter().step_by(2)));
        assert!(page.next_after.is_some());
        assert!(engine.store.bytes_read <= 5 << 20, "{}", engine.store.bytes_read);
    });
}

#[test]
fn release_does_not_overtake_a_guarded_write() {
    let mut engine = Harness::new(AMPLE_BYTES);
    let lock = |action| Command::Locks(vec![LockOp { name: "l".into(), owner: None, action }]);
    engine.call(lock(LockAction::Acquire { ttl_us: 1, limit: 1 })).unwrap();
    let token = engine.store.kv.values().next().unwrap().version;
    let guard = KvOp {
        namespace: LOCKS_NAMESPACE.into(),
        action: KvAction::Check,
        expect: Some(token),
        required: true,
        ..put("l#0", 0)
    };
    let write =
        engine.submit(Command::Kv { ops: vec![guard, put("uncached", 1)], is_single: false });
    engine.start(lock(LockAction::Release { slot: 0, token }));
    assert_matches!(engine.reply(write), Ok(Reply::Kv(Ok(_))));
}

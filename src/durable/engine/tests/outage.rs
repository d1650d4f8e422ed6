//! Runs the same seeded pushes and timers with and without an outage, and compares what is
//! delivered. These differences are intended:
//!
//! - `maxSize` rejects no spooled push, so no case sets it.
//! - A timer can be late. Later pushes then precede it, and its TTL starts later.
//! - Pushes to another broker overtake the spool, and raise the creation time of its messages. That
//!   prolongs their delay and deduplication window, so cases with short ones have no such pushes.

use fastrand::Rng;

use super::state::schedule;
use super::*;
use crate::spool::spooler::{PushToSpool, SpoolConfig, Spooler};
use crate::spool::test::TempDir;

const SEEDS: u64 = 6;
const PUSHES: usize = 40;
const PARTITIONS: [&str; 2] = ["a", "b"];

/// Each sets the queue's options, and says whether another broker pushes during the outage.
type Case = (fn(&mut OptionChanges), bool);

const CASES: [Case; 9] = [
    (|_| {}, true),
    (|options| options.encryption = Set(true), true),
    (|options| options.dedup_window_s = Set(0), true),
    (|options| options.dedup_window_s = Set(1), false),
    (|options| options.message_ttl_ms = Set(4_000), true),
    (|options| (options.message_ttl_ms, options.dedup_window_s) = (Set(4_000), Set(0)), true),
    (|options| options.on_expired = Set(OnExpired::Drop), true),
    (|options| (options.message_ttl_ms, options.delay_s) = (Set(2_000), Set(2)), false),
    (|options| options.window_s = Set(1), false),
];

/// A real spool, on the engine's manual clock.
struct Outage {
    spooler: Spooler,
    accepted_us: VecDeque<i64>,
    _dir: TempDir,
}

impl Outage {
    fn new(engine: &Harness) -> Outage {
        let dir = TempDir::new();
        let config = SpoolConfig {
            database: queen_postgres::DatabaseKind::External,
            dir: dir.to_path_buf(),
            bytes_max: 1 << 20,
            index_entries: 100,
            has_tenancy: false,
        };
        let DurableSettings { cipher, spooled, .. } = engine.settings.clone();
        let spooler = Spooler::new(config, cipher, spooled);
        Outage { spooler, accepted_us: VecDeque::new(), _dir: dir }
    }

    fn accept(&mut self, item: PushItem, now_us: i64) {
        let push = PushToSpool { tenant: TenantId::DEFAULT, items: vec![item] };
        let before = self.spooler.size().0;
        self.spooler.accept(&[push]).remove(0).unwrap();
        self.accepted_us.extend((before..self.spooler.size().0).map(|_| now_us));
    }

    /// The engine runs its due timers before each step.
    fn replay(&mut self, engine: &mut Harness, step_entries: usize) {
        while self.spooler.has_pending() {
            engine.run();
            let mut step = self.spooler.next_step(step_entries, usize::MAX).unwrap();
            for entry in &mut step.entries {
                entry.record.created_us = self.accepted_us.pop_front().unwrap();
            }
            match engine.call(Command::ReplaySpool(step)) {
                Ok(Reply::SpoolReplayed(SpoolReplayResult::Position(position))) => {
                    self.spooler.set_position(position).unwrap()
                }
                other => panic!("{other:?}"),
            }
        }
    }
}

/// A push whose payload is unique, and whose transaction id probably is not.
fn random_push(random: &mut Rng, number: usize) -> PushItem {
    let path = format!("{}/{}", random.choice(PARTITIONS).unwrap(), random.u8(..8));
    let ttl_ms = random.bool().then(|| random.u64(..8_000));
    PushItem { ttl_ms, payload: format!("\"push-{number}\"").into(), ..item(&path) }
}

#[derive(Default)]
struct Outcome {
    /// The payloads of each of the `PARTITIONS`, without their quotes.
    delivered: [Vec<String>; 2],
    /// The sorted transaction ids of the pushes that were dead-lettered.
    expired_pushes: Vec<u8>,
}

fn run(engine: &mut Harness, case: Case, seed: u64, has_outage: bool) -> Outcome {
    let (set_options, has_other_broker) = case;
    let random = &mut Rng::with_seed(seed);
    engine.start_tickers();
    engine.configure(set_options);
    engine.pop(pop("q"));
    let timers = (0..8).map(|n| (format!("{}/timer-{n}", PARTITIONS[n % 2]), random.i64(1..6_000)));
    engine.write(Vec::new(), timers.map(|(path, delay_ms)| schedule(&path, delay_ms)).collect());

    let spooled = random.usize(..PUSHES / 4)..random.usize(PUSHES * 3 / 4..PUSHES);
    let step_entries = random.choice([1, 7, PUSHES]).unwrap();
    let mut outage = Outage::new(engine);
    for number in 0..PUSHES {
        engine.now_us += random.i64(0..300_000);
        let item = random_push(random, number);
        if has_outage && spooled.contains(&number) {
            outage.accept(item, engine.now_us);
        } else {
            engine.run();
            engine.call(Command::Push(vec![item])).unwrap();
        }
        if number + 1 == spooled.end {
            engine.restart();
            engine.start_tickers();
            if has_other_broker {
                engine.push("a/other b/other");
            }
            outage.replay(engine, step_entries);
        }
    }

    let mut outcome = Outcome::default();
    for _ in 0..40 {
        engine.advance(100);
        for (partition, delivered) in PARTITIONS.iter().zip(&mut outcome.delivered) {
            let messages = engine.pop(auto_ack(pop(&format!("q/{partition}"))));
            let payloads = messages.iter().map(|one| str::from_utf8(&one.record.payload).unwrap());
            delivered.extend(payloads.map(|payload| payload.trim_matches('"').to_owned()));
        }
    }
    let letters = engine.store.dead_letters.values();
    outcome.expired_pushes.extend(letters.filter_map(|row| row.transaction_id.parse::<u8>().ok()));
    outcome.expired_pushes.sort_unstable();
    outcome
}

/// The payloads with this prefix, in their order.
fn select<'a>(payloads: &'a [String], prefix: &str) -> Vec<&'a String> {
    payloads.iter().filter(|payload| payload.starts_with(prefix)).collect()
}

#[test]
fn outage_changes_only_what_is_intended() {
    for (index, case) in CASES.into_iter().enumerate() {
        for seed in 0..SEEDS {
            eprintln!("case {index}, seed {seed}");
            let cache_bytes = [AMPLE_BYTES, 0][seed as usize % 2];
            let [direct, spooled] = [false, true]
                .map(|has_outage| run(&mut Harness::new(cache_bytes), case, seed, has_outage));
            assert_eq!(spooled.expired_pushes, direct.expired_pushes);
            for (direct, mut spooled) in direct.delivered.into_iter().zip(spooled.delivered) {
                assert_eq!(select(&spooled, "push"), select(&direct, "push"));
                spooled.retain(|payload| direct.contains(payload));
                assert_eq!(select(&spooled, "timer"), select(&direct, "timer"));
                for timer in select(&direct, "timer") {
                    let pushes_before = |payloads: &[String]| {
                        select(payloads.split(|one| one == timer).next().unwrap(), "push").len()
                    };
                    assert!(pushes_before(&spooled) >= pushes_before(&direct), "{spooled:?}");
                }
            }
        }
    }
}

//! Benchmarks `Shard::apply` for push, pop and ack, without sockets or JSON.

use std::hint::black_box;
use std::time::{Duration, Instant};

use criterion::{Criterion, Throughput};
use queen_ephemeral::types::{Policy, QueueOptions};

use crate::harness::{Harness, id_of};

/// Maximum queue depth during a measurement.
const QUEUE_DEPTH: u64 = 1_000;

/// Sums the time reported by `work` over `iterations` messages, refilling the queue between
/// batches.
fn in_batches(iterations: u64, mut work: impl FnMut(&mut Harness, u64) -> Duration) -> Duration {
    let mut harness = Harness::new(QueueOptions::default());
    let mut total = Duration::ZERO;
    let mut remaining = iterations;
    while remaining > 0 {
        let count = remaining.min(QUEUE_DEPTH);
        harness.push_many(count);
        total += work(&mut harness, count);
        remaining -= count;
    }
    total
}

fn time_pops(harness: &mut Harness, count: u64, auto_ack: bool) -> Duration {
    let mut ids = Vec::new();
    let started = Instant::now();
    for _ in 0..count {
        ids.push(black_box(harness.pop_one(auto_ack)));
    }
    let elapsed = started.elapsed();
    for id in ids.into_iter().filter(|_| !auto_ack) {
        harness.ack(&id_of(id));
    }
    elapsed
}

fn time_acks(harness: &mut Harness, count: u64) -> Duration {
    let ids: Vec<String> = (0..count).map(|_| id_of(harness.pop_one(false))).collect();
    let started = Instant::now();
    for id in &ids {
        harness.ack(black_box(id));
    }
    started.elapsed()
}

pub(crate) fn run(criterion: &mut Criterion) {
    let mut group = criterion.benchmark_group("shard");
    group.throughput(Throughput::Elements(1));
    group.bench_function("push_dropping_oldest", |bencher| {
        let mut harness = Harness::new(QueueOptions {
            max_length: Some(QUEUE_DEPTH),
            policy: Policy::DropOldest,
            ..QueueOptions::default()
        });
        bencher.iter(|| harness.push_many(1));
    });
    group.bench_function("pop_leased", |bencher| {
        bencher.iter_custom(|iterations| {
            in_batches(iterations, |harness, n| time_pops(harness, n, false))
        });
    });
    group.bench_function("pop_auto_ack", |bencher| {
        bencher.iter_custom(|iterations| {
            in_batches(iterations, |harness, n| time_pops(harness, n, true))
        });
    });
    group.bench_function("ack", |bencher| {
        bencher.iter_custom(|iterations| in_batches(iterations, time_acks));
    });
    group.bench_function("push_pop_ack", |bencher| {
        let mut harness = Harness::new(QueueOptions::default());
        bencher.iter(|| {
            harness.push_many(1);
            let sequence = harness.pop_one(false);
            harness.ack(&id_of(sequence));
        });
    });
    group.bench_function("park_and_wake", |bencher| {
        let mut harness = Harness::new(QueueOptions::default());
        bencher.iter(|| {
            assert!(harness.pop(true, Some(30_000)).is_none(), "the queue is empty");
            harness.push()
        });
    });
    group.finish();
}

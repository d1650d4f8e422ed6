//! Measures a shard's throughput on one queue while the messages of another expire all at once.
//!
//! `QUEEN_BENCH_MESSAGES` sets their number (default 1,000,000).

use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use queen_ephemeral::registry::{QueueRegistry, RegistryConfig};
use queen_ephemeral::shard::{Shard, ShardSettings};
use queen_ephemeral::types::{Command, Incarnation, Pop, Push};
use queen_types::{GroupName, MonoTime, PartitionName, QueueName, RequestId, TenantId};

const TTL_MS: u64 = 10_000;

fn apply(shard: &mut Shard, now: MonoTime, mut command: Command<'_>) {
    shard.apply(now, RequestId::NONE, TenantId::DEFAULT, &mut command, &mut Vec::new());
}

fn push(queue: &str, ttls_ms: Vec<Option<u64>>) -> Command<'_> {
    Command::Push(Push {
        queue: QueueName::new(queue).expect("a valid name"),
        partition: PartitionName::DEFAULT,
        payloads: vec![Bytes::copy_from_slice(&[b'1'; 100])],
        ttls_ms,
        call: None,
        is_publish: false,
    })
}

/// Pushes and pops from time `start` until `is_done`. Returns the cycles per second and the duration.
fn run_traffic(
    shard: &mut Shard,
    start: MonoTime,
    is_done: impl Fn(&Shard, Duration) -> bool,
) -> (f64, Duration) {
    let pop = Pop {
        queue: QueueName::new("other").expect("a valid name"),
        partition: None,
        group: GroupName::QUEUE_MODE,
        batch: 1,
        wait_ms: None,
        since: None,
        is_subscription: false,
        subscriber: None,
        member: None,
        auto_ack: true,
    };
    let started = Instant::now();
    let mut elapsed = Duration::ZERO;
    let mut cycles = 0.0;
    while !is_done(shard, elapsed) {
        let now = MonoTime::from_us(start.as_us() + elapsed.as_micros() as u64);
        apply(shard, now, push("other", Vec::new()));
        apply(shard, now, Command::Pop(pop.clone()));
        elapsed = started.elapsed();
        cycles += 1.0;
    }
    (cycles / elapsed.as_secs_f64(), elapsed)
}

#[expect(clippy::print_stdout, reason = "reports the result")]
fn main() {
    let count = std::env::var("QUEEN_BENCH_MESSAGES")
        .map_or(1_000_000, |text| text.parse().expect("a number"));
    let registry = QueueRegistry::new(RegistryConfig {
        broker_bytes: 1 << 40,
        queue_bytes: 1 << 40,
        queue_length: count,
        lease_ms: 30_000,
        retry_limit: 5,
        max_ttl_ms: None,
        group_expires_ms: None,
        rate: None,
        require_grant: false,
        tenants: 1,
        shards: 1,
    });
    let settings = ShardSettings {
        incarnation: Incarnation(1),
        shard: 0,
        shards: 1,
        ttl_tick_ms: 100,
        linger_ms: 60_000,
        implicit_idle_ms: 0,
    };
    let mut shard = Shard::new(settings, Arc::new(registry));
    for _ in 0..count {
        apply(&mut shard, MonoTime::ZERO, push("expiring", vec![Some(TTL_MS)]));
    }
    let (before, _) = run_traffic(&mut shard, MonoTime::ZERO, |_, elapsed| elapsed.as_secs() > 0);
    let all_due = MonoTime::from_us(count).after_ms(TTL_MS);
    let (during, duration) =
        run_traffic(&mut shard, all_due, |shard, _| shard.statistics().dropped.ttl == count);
    println!("{count} messages expired in {duration:.0?}");
    println!(
        "other traffic: {before:.0}/s before, {during:.0}/s during, ratio {:.2}",
        during / before
    );
}

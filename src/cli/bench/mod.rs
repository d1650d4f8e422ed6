//! The `bench` command: measures throughput and latency on temporary queues.
//!
//! Each thread is a `Worker` with its own connections, queues and share of the schedule. `push_pop`
//! and `sessions` send the load, and `report` merges and prints the measurements.

mod delay;
mod measurements;
mod push_pop;
mod report;
mod sessions;
mod worker;

use std::num::NonZeroU64;
use std::thread;
use std::time::Duration;

use clap::builder::RangedU64ValueParser;
use clap::{Args, ValueEnum};
use serde_json::value::RawValue;
use serde_json::{Value, json};
use uuid::Uuid;

use self::delay::HandlerDelay;
use self::measurements::Measurements;
use self::worker::{BenchRun, Worker};
use super::args::{duration, payload_bytes};
use super::client::Client;
use super::signals::Signals;
use super::{CliError, CliResult};

/// The broker deletes the queues of a killed run after this time.
const QUEUE_EXPIRES_MS: u64 = 60_000;
/// Nothing consumes the messages of `push`, so its queues keep only the newest.
const PUSH_QUEUE_LENGTH: usize = 100;
/// An operation that takes longer is an error.
const TIMEOUT: Duration = Duration::from_secs(10);
const CONNECTIONS_PER_THREAD: usize = 4;

#[derive(Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Workload {
    /// Call an echo service over sessions
    Request,
    /// Publish over sessions, and wait until all subscribers have each message
    FanOut,
    /// Push single messages to ephemeral queues over sessions
    Push,
    /// Push likewise, and wait until a worker has handled each message
    Work,
    /// Push, pop and ack batches over HTTP
    PushPop,
}

impl Workload {
    fn has_handlers(self) -> bool {
        matches!(self, Workload::Request | Workload::Work)
    }
}

#[derive(Args)]
pub(super) struct BenchArgs {
    /// What to measure
    #[arg(value_enum, default_value = "request")]
    workload: Workload,
    /// How long to send
    #[arg(long, short, default_value = "10s", value_parser = bounded_duration)]
    duration: Duration,
    /// Messages per second in total, with latency counted from when each is due [default: no limit]
    #[arg(long, value_parser = count(1_000_000_000))]
    rate: Option<usize>,
    /// Sending connections [default: 4 per thread]
    #[arg(long, short, value_parser = count(4096))]
    connections: Option<usize>,
    /// Threads; push-pop uses one per connection instead [default: one per CPU]
    #[arg(long, short, value_parser = count(1024))]
    threads: Option<usize>,
    /// Services, topics or queues per connection
    #[arg(long, visible_aliases = ["services", "topics"], value_name = "N")]
    #[arg(default_value = "4", value_parser = count(256))]
    queues: usize,
    /// Size of a payload, such as 1KiB
    #[arg(long, default_value = "256", value_parser = payload_bytes)]
    payload_bytes: u16,
    /// For push-pop: messages per request [default: 100]
    #[arg(long, value_parser = count(10_000))]
    batch: Option<usize>,
    /// Except for push-pop: the most messages in progress per connection
    #[arg(long, default_value = "16", value_parser = count(65_536))]
    in_flight: usize,
    /// For request and work: workers per service or queue, each on another connection
    #[arg(long, default_value = "1", value_parser = count(1024))]
    workers: usize,
    /// For request and work: the handlers that a worker runs at once [default: --in-flight]
    #[arg(long, value_parser = count(65_536))]
    slots: Option<usize>,
    #[command(flatten)]
    delay: HandlerDelay,
    /// For request: the timeout of a call
    #[arg(long, default_value = "10s", value_parser = bounded_duration)]
    timeout: Duration,
    /// For request: how long a call may wait for a worker [default: --timeout]
    #[arg(long, value_parser = bounded_duration)]
    max_wait: Option<Duration>,
    /// For request: give each call one of this many routing keys, at random [default: no key]
    #[arg(long, value_name = "N", value_parser = count(1_000_000_000))]
    routing_keys: Option<usize>,
    /// For fan-out: subscribers per topic
    #[arg(long, default_value = "8", value_parser = count(1024))]
    subscribers: usize,
}

fn count(max: u64) -> RangedU64ValueParser<usize> {
    RangedU64ValueParser::new().range(1..=max)
}

fn bounded_duration(text: &str) -> Result<Duration, &'static str> {
    let allowed = Duration::from_millis(1)..=Duration::from_secs(30 * 86_400);
    Some(duration(text)?).filter(|value| allowed.contains(value)).ok_or("expected 1ms to 30d")
}

impl BenchArgs {
    fn messages_per_operation(&self) -> usize {
        if self.workload == Workload::PushPop { self.batch.unwrap_or(100) } else { 1 }
    }

    /// The time between two operations of the whole run, at a fixed rate.
    fn interval_s(&self) -> Option<f64> {
        self.rate.map(|rate| self.messages_per_operation() as f64 / rate as f64)
    }

    /// An array of `sequence`, records, and a string that pads it to `payload_bytes`.
    fn payload(&self, sequence: u64) -> Box<RawValue> {
        let record = r#"{"id":1000,"name":"Desk lamp","price":24.5,"tags":["office"]},"#;
        let free = usize::from(self.payload_bytes).saturating_sub(sequence.to_string().len() + 5);
        let records = record.repeat(free / record.len());
        let padding = " ".repeat(free % record.len());
        RawValue::from_string(format!(r#"[{sequence},{records}"{padding}"]"#)).expect("valid JSON")
    }
}

pub(super) fn run(client: &Client, args: &BenchArgs, signals: &Signals) -> CliResult {
    let threads = args.threads.unwrap_or(thread::available_parallelism()?.get());
    let connections = args.connections.unwrap_or(threads * CONNECTIONS_PER_THREAD);
    let is_push_pop = args.workload == Workload::PushPop;
    if args.batch.is_some() && !is_push_pop {
        return Err(CliError::Usage("--batch applies only to `queen bench push-pop`".to_owned()));
    }
    let threads = if is_push_pop { connections } else { threads.min(connections) };
    // The other workloads have consumers, which keep their queues from expiring.
    let idle_s = args.interval_s().unwrap_or(0.0) * (connections * args.queues) as f64;
    if is_push_pop && idle_s.min(args.duration.as_secs_f64()) > QUEUE_EXPIRES_MS as f64 / 2000.0 {
        let message = "idle queues would expire; raise --rate, or lower --batch or --connections";
        return Err(CliError::Usage(message.to_owned()));
    }
    queen_config::raise_open_files_limit();
    // Threads inherit this. The default of 50 µs would add to each latency at a fixed rate.
    let _ = rustix::thread::set_current_timer_slack(NonZeroU64::new(1));
    let mut options = client.options.clone();
    options.ephemeral |= !is_push_pop;
    let run = BenchRun::new(args, signals, threads, connections);
    let work = |index| {
        let client = Client::with_timeout(options.clone(), 2 * TIMEOUT);
        let mut worker = Worker::new(&run, index);
        let mut queues = Vec::new();
        let measured = measure(&client, &mut worker, &mut queues);
        let measurements = worker.finish();
        let delete = |queue: &String| client.delete(&client.queue_path(queue)).map(drop);
        let deleted = queues.iter().try_for_each(delete);
        (measurements, measured, deleted)
    };
    let mut total = Measurements::default();
    let mut measured = Ok(());
    let mut deleted = Ok(());
    let results = thread::scope(|scope| {
        let work = &work;
        let threads = Vec::from_iter((0..threads).map(|index| scope.spawn(move || work(index))));
        Vec::from_iter(threads.into_iter().map(|thread| thread.join().expect("a panic aborts")))
    });
    for (measurements, thread_measured, thread_deleted) in results {
        total.merge(measurements);
        measured = measured.and(thread_measured);
        deleted = deleted.and(thread_deleted);
    }
    run.progress.finish_and_clear();
    measured?;
    report::print(&options, &run, &total).and(deleted)
}

/// Creates a worker's queues, adds them to `queues` and sends its load. Fails only before the start.
fn measure(client: &Client, worker: &mut Worker<'_>, queues: &mut Vec<String>) -> CliResult {
    let args = worker.run.args;
    let path = if client.options.ephemeral { "ephemeral/configure" } else { "configure" };
    let mut options = json!({"queueExpiresMs": QUEUE_EXPIRES_MS});
    if args.workload == Workload::Push {
        options["policy"] = "dropOldest".into();
        options["maxLength"] = PUSH_QUEUE_LENGTH.into();
    }
    for _ in 0..worker.connections() * args.queues {
        worker.run.signals.check()?;
        let queue = format!("bench-{}", Uuid::new_v4().simple());
        client.post::<Value>(path, json!({"queue": queue, "options": options}))?;
        queues.push(queue);
    }
    if args.workload == Workload::PushPop {
        push_pop::run(client, worker, queues);
        return Ok(());
    }
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    runtime.block_on(sessions::run(&client.options, worker, queues))
}

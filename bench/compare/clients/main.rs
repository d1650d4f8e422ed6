//! The Rust clients of the benchmarks. ../workloads.py describes the argument and the output.

mod batches;
mod cycles;
mod ephemeral;
mod fan_out;
mod grpc;
mod pub_sub;
mod queue_client;
mod queues;
mod relay;
mod request_reply;
mod scaling;
mod schedule;

use std::future::pending;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use cycles::Cycle;
use ephemeral::Transfer;
use fan_out::Deliveries;
use queue_client::Pop;
use queues::Route;
use relay::Wait;
use request_reply::{Handler, Settings};
use schedule::Window;

type Result<T> = std::result::Result<T, Box<dyn std::error::Error + Send + Sync>>;

#[derive(Deserialize)]
struct Job {
    role: String,
    url: String,
    count: u32,
    warmup_s: f64,
    duration_s: f64,
    /// Messages per push or pop.
    #[serde(default)]
    batch: usize,
    /// Messages per pass, for the roles that fill a queue.
    #[serde(default)]
    messages: usize,
    /// Pushes per write, for the roles that fill a queue. The default is one.
    pipeline: Option<usize>,
    /// If set, calls have this many bytes instead of JSON.
    payload_bytes: Option<usize>,
    /// Records per payload, for the roles that push batches.
    records: Option<u32>,
    /// For `many-topics` and `closed-loop`. The default is one.
    connections: Option<u32>,
    #[serde(default)]
    settings: Settings,
    /// For `push-on-each-cpu`.
    #[serde(default)]
    generators: Vec<scaling::Generator>,
    /// This and the next two are for the roles `library-*`.
    #[serde(default)]
    queues: Vec<String>,
    payload: Option<Payload>,
    #[serde(default)]
    large_bytes: usize,
}

/// About 256 bytes of JSON by default. gRPC encodes it with Protocol Buffers instead.
#[derive(Clone, Serialize, Deserialize, prost::Message)]
struct Payload {
    #[prost(uint64, tag = "1")]
    number: u64,
    #[prost(message, repeated, tag = "2")]
    records: Vec<Record>,
}

/// 76 bytes of JSON.
#[derive(Clone, Serialize, Deserialize, prost::Message)]
#[serde(rename_all = "camelCase")]
struct Record {
    #[prost(uint32, tag = "1")]
    id: u32,
    #[prost(string, tag = "2")]
    name: String,
    #[prost(double, tag = "3")]
    price: f64,
    #[prost(string, repeated, tag = "4")]
    tags: Vec<String>,
    #[prost(bool, tag = "5")]
    in_stock: bool,
}

impl Payload {
    const RECORDS: u32 = 3;

    fn new(number: u64) -> Payload {
        let record = |index| Record {
            id: 1000 + index,
            name: "Desk lamp".to_owned(),
            price: 24.5,
            tags: vec!["office".to_owned()],
            in_stock: true,
        };
        Payload { number, records: (0..Payload::RECORDS).map(record).collect() }
    }

    fn encode(&self) -> Vec<u8> {
        let mut json = Vec::with_capacity(512);
        serde_json::to_writer(&mut json, self).expect("a payload is valid JSON");
        json
    }

    fn check(&self, number: u64) -> Result<()> {
        if self.number != number || self.records.len() != Payload::RECORDS as usize {
            return Err(format!("expected payload {number}, received {}", self.number).into());
        }
        Ok(())
    }
}

/// Prints a line, and keeps the caller's connections open until the process is killed.
async fn finish(line: &str) -> Result<()> {
    println!("{line}");
    pending().await
}

async fn report(latencies: &[Duration]) -> Result<()> {
    let latencies_ns = Vec::from_iter(latencies.iter().map(Duration::as_nanos));
    finish(&serde_json::to_string(&latencies_ns)?).await
}

/// Runs a task in the background. Its failure ends the process.
fn spawn_or_exit(task: impl Future<Output = Result<()>> + Send + 'static) {
    tokio::spawn(async {
        if let Err(error) = task.await {
            eprintln!("Error: {error}");
            std::process::exit(1);
        }
    });
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<()> {
    let job: Job = serde_json::from_str(&std::env::args().nth(1).ok_or("expected a job as JSON")?)?;
    let url = &job.url;
    let (scheme, address) = url.split_once("://").ok_or("expected a URL")?;
    let count = job.count;
    let window = Window {
        warmup: Duration::from_secs_f64(job.warmup_s),
        duration: Duration::from_secs_f64(job.duration_s),
    };
    match job.role.as_str() {
        "grpc" => grpc::serve(address).await,
        "blocking-relay" => relay::run(address, Wait::Blocking).await,
        "polling-relay" => relay::run(address, Wait::BusyPolling).await,
        "echo" if scheme == "relay" => relay::echo(address).await,
        "echo" if job.payload_bytes.is_some() => request_reply::echo_bytes(url).await,
        "echo" => request_reply::serve(&job, Handler::Echo).await,
        "uneven" => request_reply::serve(&job, Handler::Uneven).await,
        "constant" => request_reply::serve(&job, Handler::Constant).await,
        "one-broken" => request_reply::serve_with_one_broken(url, count).await,
        "compute" => request_reply::serve_on_threads(url, count).await,
        "closed-loop" => request_reply::closed_loop(&job, window).await,
        "bursts" => request_reply::bursts(url, count, window).await,
        "open-loop" => request_reply::open_loop(url, count, window, Handler::Echo).await,
        "short-calls" => request_reply::open_loop(url, count, window, Handler::Uneven).await,
        "overload" => request_reply::open_loop(url, count, window, Handler::Constant).await,
        "count-successes" => request_reply::count_successes(url, count, window.duration).await,
        "take-turns" => request_reply::take_turns(url, count, window).await,
        "fan-out" => fan_out::publish(url, count, window, Deliveries::All).await,
        "last-delivery" => fan_out::publish(url, count, window, Deliveries::Last).await,
        "steady-fan-out" => fan_out::publish_steadily(url, count).await,
        "many-topics" => fan_out::subscribe_to_many(url, job.connections.unwrap_or(1), count).await,
        "idle" => fan_out::idle(url, count).await,
        "fill" => queues::batches(&job, window, None).await,
        "drain" => queues::batches(&job, window, Some(Pop::Leased(job.batch))).await,
        "drain-auto-ack" => queues::batches(&job, window, Some(Pop::AutoAck(job.batch))).await,
        "append" => cycles::measure(&job, window, Cycle::Push).await,
        "push-pop" => cycles::measure(&job, window, Cycle::PushPop).await,
        "push-pop-ack" => cycles::measure(&job, window, Cycle::PushPopAck).await,
        "pop-and-push" => queues::respond(url, count).await,
        "push-and-pop" => queues::request(url, count, window, Route::PushAndPop).await,
        "serve-route" => queues::serve(url, count).await,
        "call-route" => queues::request(url, count, window, Route::Request).await,
        "push-on-each-cpu" => scaling::push(&job.generators).await,
        "deliver" => queues::deliver(url, count, window).await,
        "park" => queues::park(url, count).await,
        "use-queues" => queues::use_queues(url, count).await,
        "library-push" => ephemeral::push(&job).await,
        "library-work" if scheme == "redis" => ephemeral::read_streams(&job).await,
        "library-work" => ephemeral::work(&job).await,
        "library-calls" => ephemeral::calls(&job, None).await,
        "library-calls-beside-pushes" => ephemeral::calls(&job, Some(Transfer::Pushes)).await,
        "library-calls-beside-pops" => ephemeral::calls(&job, Some(Transfer::Pops)).await,
        role => Err(format!("unknown role {role}").into()),
    }
}

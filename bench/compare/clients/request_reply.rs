//! Request/reply with queen-rpc and async-nats.

use std::future::pending;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::StreamExt;
use queen_rpc::{Client, Options, Service};
use rustix::time::{ClockId, clock_gettime};
use serde::Deserialize;
use tokio::sync::{Mutex, oneshot};
use tokio::task::{JoinError, JoinSet, spawn_blocking};

use crate::schedule::{Arrivals, Window, now};
use crate::{Job, Payload, Result, finish, grpc, relay, report, spawn_or_exit};

const QUEUE: &str = "service.0";
/// The slots of a worker that is not tuned.
const CONCURRENCY: usize = 64;
/// The default of async-nats.
const TIMEOUT: Duration = Duration::from_secs(10);
const OVERLOAD_TIMEOUT: Duration = Duration::from_secs(1);
/// What a worker that takes 20 ms per call can finish well within [`OVERLOAD_TIMEOUT`].
const TUNED_SUBSCRIPTION_CAPACITY: usize = 16;

/// How a worker that can run only one call at a time is configured.
#[derive(Clone, Copy, Default, PartialEq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Settings {
    #[default]
    Defaults,
    /// It has one slot, or a short subscription buffer in async-nats.
    Tuned,
}

#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Handler {
    /// Replies at once. Each worker has its own queue.
    Echo,
    /// Takes 500 ms for every 50th call and 2 ms for the others. The workers share one queue, and
    /// each runs one call at a time.
    Uneven,
    /// Takes 20 ms. The workers share one queue, and each runs one call at a time.
    Constant,
    /// Takes 2 ms. The workers share one queue.
    Short,
    /// Computes for 10 ms. The workers share one queue.
    Compute,
}

impl Handler {
    fn is_long(self, number: u64) -> bool {
        self == Handler::Uneven && number.is_multiple_of(50)
    }

    /// `resource` stands for what limits a worker, such as its database connection.
    async fn run(self, payload: Payload, resource: &Arc<Mutex<()>>) -> Payload {
        if self == Handler::Uneven {
            let _in_use = resource.lock().await;
            let work_ms = if self.is_long(payload.number) { 500 } else { 2 };
            tokio::time::sleep(Duration::from_millis(work_ms)).await;
        } else if self == Handler::Constant {
            let in_use = Arc::clone(resource).lock_owned().await;
            // Tokio's timers round up to a millisecond, which would lower the capacity.
            let work = spawn_blocking(|| {
                #[expect(clippy::disallowed_methods, reason = "a handler of constant length")]
                std::thread::sleep(Duration::from_millis(20));
                drop(in_use);
            });
            let _ = work.await;
        } else if self == Handler::Short {
            tokio::time::sleep(Duration::from_millis(2)).await;
        } else if self == Handler::Compute {
            let cpu_time = || Duration::try_from(clock_gettime(ClockId::ThreadCPUTime)).ok();
            let end = cpu_time().map(|start| start + Duration::from_millis(10));
            while cpu_time() < end {}
        }
        payload
    }
}

pub(crate) async fn serve(job: &Job, handler: Handler) -> Result<()> {
    let mut services = Vec::new();
    for worker in 0..job.count {
        services.push(start_worker(&job.url, worker, handler, job.settings).await?);
    }
    finish("ready").await
}

/// The first worker fails every call at once, and the others are [`Handler::Short`].
pub(crate) async fn serve_with_one_broken(url: &str, workers: u32) -> Result<()> {
    const ERROR: &str = "the database is unreachable";
    let mut services = Vec::new();
    match Connection::open(url).await? {
        Connection::Queen(client) => {
            let fail = |_: Payload| async { Err::<Payload, _>(ERROR) };
            services.push(Some(client.serve(QUEUE, fail, CONCURRENCY).await?));
        }
        Connection::Nats(client) => {
            let mut requests = client.queue_subscribe(QUEUE, "workers".into()).await?;
            client.flush().await?;
            spawn_or_exit(async move {
                while let Some(request) = requests.next().await {
                    client.publish(request.reply.ok_or("no inbox")?, ERROR.into()).await?;
                }
                Ok(())
            });
        }
    }
    for worker in 1..workers {
        services.push(start_worker(url, worker, Handler::Short, Settings::Defaults).await?);
    }
    finish("ready").await
}

/// Gives each worker a thread, as if it were a process of its own.
pub(crate) async fn serve_on_threads(url: &str, workers: u32) -> Result<()> {
    for worker in 0..workers {
        let (started, result) = oneshot::channel();
        let url = url.to_owned();
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        std::thread::spawn(move || {
            runtime.block_on(async {
                match start_worker(&url, worker, Handler::Compute, Settings::Defaults).await {
                    Ok(_service) => {
                        let _ = started.send(Ok(()));
                        pending().await
                    }
                    Err(error) => _ = started.send(Err(error)),
                }
            });
        });
        result.await??;
    }
    finish("ready").await
}

fn is_nats(url: &str) -> bool {
    url.starts_with("nats:") || url.starts_with("tls:")
}

async fn start_worker(
    url: &str,
    worker: u32,
    handler: Handler,
    settings: Settings,
) -> Result<Option<Service>> {
    let queue = format!("service.{}", if handler == Handler::Echo { worker } else { 0 });
    let resource: &Arc<Mutex<()>> = Box::leak(Box::default());
    let run = move |payload| handler.run(payload, resource);
    if is_nats(url) {
        let mut options = async_nats::ConnectOptions::new();
        if settings == Settings::Tuned {
            options = options.subscription_capacity(TUNED_SUBSCRIPTION_CAPACITY);
        }
        return serve_nats(options.connect(url).await?, queue, run).await.map(|()| None);
    }
    let slots = if settings == Settings::Tuned { 1 } else { CONCURRENCY };
    let run = move |payload| async move { Ok::<_, !>(run(payload).await) };
    Ok(Some(Client::new(&[url], Options::default())?.serve(&queue, run, slots).await?))
}

pub(crate) async fn echo_bytes(url: &str) -> Result<()> {
    match Connection::open(url).await? {
        Connection::Queen(client) => {
            let echo = |payload: queen_rpc::Payload| async { Ok::<_, !>(payload) };
            let _service = client.serve(QUEUE, echo, CONCURRENCY).await?;
            finish("ready").await
        }
        Connection::Nats(client) => {
            let mut requests = client.queue_subscribe(QUEUE, "workers".into()).await?;
            client.flush().await?;
            spawn_or_exit(async move {
                while let Some(request) = requests.next().await {
                    client.publish(request.reply.ok_or("no inbox")?, request.payload).await?;
                }
                Ok(())
            });
            finish("ready").await
        }
    }
}

/// Handles one request at a time. For an echo, that is faster than a task per request.
async fn serve_nats<F: Future<Output = Payload> + Send>(
    client: async_nats::Client,
    subject: String,
    run: impl Fn(Payload) -> F + Send + 'static,
) -> Result<()> {
    let mut requests = client.queue_subscribe(subject, "workers".into()).await?;
    client.flush().await?;
    tokio::spawn(async move {
        while let Some(request) = requests.next().await {
            let payload = serde_json::from_slice(&request.payload).expect("a payload");
            let reply = run(payload).await.encode();
            let inbox = request.reply.expect("an inbox");
            client.publish(inbox, reply.into()).await.expect("the reply is sent");
        }
    });
    Ok(())
}

#[derive(Clone)]
enum Connection {
    Queen(Client),
    Nats(async_nats::Client),
}

impl Connection {
    async fn open(url: &str) -> Result<Connection> {
        if is_nats(url) {
            return Ok(Connection::Nats(async_nats::connect(url).await?));
        }
        Ok(Connection::Queen(Client::new(&[url], Options::default())?))
    }

    /// Opens a connection and completes a call, because queen-rpc connects on demand.
    async fn ready(url: &str, queue: &'static str) -> Result<Connection> {
        let connection = Connection::open(url).await?;
        connection.call(queue, 1).await?;
        Ok(connection)
    }

    async fn call(&self, queue: &'static str, number: u64) -> Result<()> {
        self.call_within(queue, number, TIMEOUT).await
    }

    async fn call_within(&self, queue: &'static str, number: u64, timeout: Duration) -> Result<()> {
        let payload = Payload::new(number);
        let reply: Payload = match self {
            Connection::Queen(client) => client.request(queue, &payload, timeout).await?,
            Connection::Nats(client) => {
                let request = async_nats::Request::new().payload(payload.encode().into());
                let reply = client.send_request(queue, request.timeout(Some(timeout))).await?;
                serde_json::from_slice(&reply.payload)?
            }
        };
        reply.check(number)
    }
}

/// Makes calls with JSON, or with bytes that neither library has to copy first.
enum Caller {
    Json(Connection, &'static str),
    /// Sends each reply as the next request.
    QueenBytes(Client, Vec<u8>),
    NatsBytes(async_nats::Client, Bytes),
    Grpc(grpc::Client),
    Relay(relay::Client),
}

impl Caller {
    fn new(connection: Connection, payload_bytes: Option<usize>) -> Caller {
        match (connection, payload_bytes.map(|length| vec![b'x'; length])) {
            (connection, None) => Caller::Json(connection, QUEUE),
            (Connection::Queen(client), Some(data)) => Caller::QueenBytes(client, data),
            (Connection::Nats(client), Some(data)) => Caller::NatsBytes(client, data.into()),
        }
    }

    async fn call(&mut self, number: u64) -> Result<()> {
        let (sent_bytes, received_bytes) = match self {
            Caller::Json(connection, queue) => return connection.call(queue, number).await,
            Caller::Grpc(client) => return client.call(number).await,
            Caller::Relay(client) => return client.call(number).await,
            Caller::QueenBytes(client, data) => {
                let sent_bytes = data.len();
                let request = queen_rpc::Payload::Bytes(std::mem::take(data));
                if let queen_rpc::Payload::Bytes(reply) =
                    client.request(QUEUE, request, TIMEOUT).await?
                {
                    *data = reply;
                }
                (sent_bytes, data.len())
            }
            Caller::NatsBytes(client, data) => {
                (data.len(), client.request(QUEUE, data.clone()).await?.payload.len())
            }
        };
        if received_bytes != sent_bytes {
            return Err(format!("sent {sent_bytes} bytes, received {received_bytes}").into());
        }
        Ok(())
    }
}

/// Uses each caller in turn, and returns the latencies of the calls that start in `measured`.
async fn call_repeatedly(
    callers: &mut [Caller],
    measured: Range<Duration>,
) -> Result<Vec<Duration>> {
    let mut latencies = Vec::new();
    for (number, index) in (0..).zip((0..callers.len()).cycle()) {
        let sent = now();
        if sent >= measured.end && !latencies.is_empty() {
            break;
        }
        callers[index].call(number).await?;
        if sent >= measured.start {
            latencies.push(now() - sent);
        }
    }
    Ok(latencies)
}

async fn open_callers(job: &Job) -> Result<Vec<Caller>> {
    if let Some(address) = job.url.strip_prefix("relay://") {
        return Ok(vec![Caller::Relay(relay::Client::open(address).await?)]);
    }
    if let Some(address) = job.url.strip_prefix("grpc://") {
        let mut client = grpc::Client::open(address).await?;
        client.call(1).await?;
        return Ok(Vec::from_iter((0..job.count).map(|_| Caller::Grpc(client.clone()))));
    }
    let mut connections = Vec::new();
    for _ in 0..job.connections.unwrap_or(1) {
        let connection = Connection::open(&job.url).await?;
        Caller::new(connection.clone(), job.payload_bytes).call(1).await?;
        connections.push(connection);
    }
    let connections = connections.into_iter().cycle().take(job.count as usize);
    Ok(Vec::from_iter(connections.map(|connection| Caller::new(connection, job.payload_bytes))))
}

pub(crate) async fn closed_loop(job: &Job, window: Window) -> Result<()> {
    let callers = open_callers(job).await?;
    let measured = window.begin();
    let run = |caller| {
        let measured = measured.clone();
        async move { call_repeatedly(&mut [caller], measured).await }
    };
    let mut latencies = Vec::new();
    for result in JoinSet::from_iter(callers.into_iter().map(run)).join_all().await {
        latencies.extend(result?);
    }
    report(&latencies).await
}

/// Starts `calls` at once, and reports the time until the last reply of each such burst.
pub(crate) async fn bursts(url: &str, calls: u32, window: Window) -> Result<()> {
    let connection = Connection::ready(url, QUEUE).await?;
    let measured = window.begin();
    let mut latencies = Vec::new();
    while now() < measured.end || latencies.is_empty() {
        let sent = now();
        let call = |number: u32| {
            let connection = connection.clone();
            async move { connection.call(QUEUE, number.into()).await }
        };
        for result in JoinSet::from_iter((0..calls).map(call)).join_all().await {
            result?;
        }
        if sent >= measured.start {
            latencies.push(now() - sent);
        }
    }
    report(&latencies).await
}

/// Makes one call at a time, over many clients and queues, to average over their shards.
pub(crate) async fn take_turns(url: &str, clients: u32, window: Window) -> Result<()> {
    let mut callers = Vec::new();
    for client in 0..clients {
        let queue: &str = format!("service.{client}").leak();
        callers.push(Caller::Json(Connection::ready(url, queue).await?, queue));
    }
    report(&call_repeatedly(&mut callers, window.begin()).await?).await
}

/// Prints the percentage of calls that succeed. Without a warm-up, it includes the failures from
/// which a server learns to avoid a worker.
pub(crate) async fn count_successes(url: &str, rate_per_s: u32, duration: Duration) -> Result<()> {
    let connection = Connection::open(url).await?;
    let total = (f64::from(rate_per_s) * duration.as_secs_f64()).ceil();
    let mut arrivals = Arrivals::new(rate_per_s)?;
    let mut calls = JoinSet::new();
    for number in 0..total as u64 {
        arrivals.next().await?;
        let connection = connection.clone();
        calls.spawn(async move { connection.call(QUEUE, number).await });
    }
    let successes = calls.join_all().await.iter().flatten().count();
    finish(&(100.0 * successes as f64 / total).to_string()).await
}

/// Starts each call when it is due, and counts its latency from then. Leaves out long calls, and
/// those that fail because the [`Handler::Constant`] workers are overloaded.
pub(crate) async fn open_loop(
    url: &str,
    rate_per_s: u32,
    window: Window,
    handler: Handler,
) -> Result<()> {
    let connection = Connection::ready(url, QUEUE).await?;
    let measured = window.begin();
    let (start, end) = (measured.start, measured.end);
    let mut arrivals = Arrivals::new(rate_per_s)?;
    let mut calls = JoinSet::<Result<Option<Duration>>>::new();
    let mut latencies = Vec::new();
    for number in 0.. {
        let due = arrivals.next().await?;
        if due >= end {
            break;
        }
        let connection = connection.clone();
        calls.spawn(async move {
            if handler == Handler::Constant {
                let result = connection.call_within(QUEUE, number, OVERLOAD_TIMEOUT).await;
                // The backlog that finishes after the load has ended would exceed the capacity.
                return Ok((result.is_ok() && (start..end).contains(&now())).then(|| now() - due));
            }
            connection.call(QUEUE, number).await?;
            Ok((due >= start && !handler.is_long(number)).then(|| now() - due))
        });
        while let Some(result) = calls.try_join_next() {
            latencies.extend(result??);
        }
    }
    drop(arrivals);
    if handler == Handler::Constant {
        // The calls in progress can no longer count, so their timeouts are not waited for.
        calls.abort_all();
    }
    while let Some(result) = calls.join_next().await {
        if !result.as_ref().is_err_and(JoinError::is_cancelled) {
            latencies.extend(result??);
        }
    }
    report(&latencies).await
}

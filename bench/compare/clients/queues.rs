//! Pushes, pops and calls over HTTP. Only the workers of calls use a client library.

use std::time::Duration;

use queen_rpc::{Client, Options};
use tokio::sync::mpsc;
use tokio::task::JoinSet;

use crate::batches::Batches;
use crate::queue_client::{Pop, QueueClient};
use crate::schedule::{Arrivals, Window, now};
use crate::{Job, Payload, Result, finish, report, spawn_or_exit};

pub(crate) const QUEUE: &str = "jobs";
const DELIVERIES_PER_S: u32 = 2000;
/// They take turns, so that a push does not wait for the response to the previous one.
const PRODUCERS: u32 = 8;
/// More than there are callers, because NATS does not limit a worker's calls either.
const WORKER_SLOTS: usize = 64;

/// How a requester sends a request and receives the reply.
#[derive(Clone, Copy)]
pub(crate) enum Route {
    /// It pushes, waits for the response as an SDK does, and pops from its own inbox.
    PushAndPop,
    /// It uses queen's `request` route.
    Request,
}

fn payload(number: u64) -> String {
    String::from_utf8(Payload::new(number).encode()).expect("JSON is UTF-8")
}

fn number_of(payload: &[u8]) -> Result<u64> {
    Ok(serde_json::from_slice::<Payload>(payload)?.number)
}

/// Pushes `steps` times on each connection, or pops if `pop` is set. Returns the time taken.
async fn transfer(
    job: &Job,
    batches: &'static Batches,
    steps: usize,
    pop: Option<Pop>,
) -> Result<Duration> {
    let mut clients = Vec::new();
    for _ in 0..job.count {
        clients.push(QueueClient::open(&job.url).await?);
    }
    let pipeline = job.pipeline.unwrap_or(1);
    let start = now();
    let run = |mut client: QueueClient| async move {
        for _ in 0..steps {
            if let Some(pop) = pop {
                client.pop(QUEUE, pop).await?;
            } else {
                for _ in 0..pipeline {
                    client.push_batch(QUEUE, batches.next())?;
                }
                client.confirm().await?;
            }
        }
        client.confirm().await
    };
    Result::<()>::from_iter(JoinSet::from_iter(clients.into_iter().map(run)).join_all().await)?;
    Ok(now() - start)
}

/// Reports the rate at which a queue is filled, or emptied if `pop` is set. To bound the server's
/// memory, it repeats that with a new queue until the timed passes add up to the round.
pub(crate) async fn batches(job: &Job, window: Window, pop: Option<Pop>) -> Result<()> {
    let mut admin = QueueClient::open(&job.url).await?;
    let messages_per_step = job.batch * job.pipeline.unwrap_or(1) * job.count as usize;
    let steps = job.messages.div_ceil(messages_per_step);
    let batches = Batches::generate(job);
    let mut pass = async || {
        admin.create_queue(QUEUE).await?;
        let mut elapsed = transfer(job, batches, steps, None).await?;
        if let Some(pop) = pop {
            admin.create_group(QUEUE, pop).await?;
            elapsed = transfer(job, batches, steps, Some(pop)).await?;
        }
        admin.delete_queue(QUEUE).await.map(|()| elapsed)
    };
    if pop.is_none() {
        // The first pushes include page faults.
        pass().await?;
    }
    let (mut messages, mut elapsed) = (0, Duration::ZERO);
    while elapsed < window.duration {
        elapsed += pass().await?;
        messages += steps * messages_per_step;
    }
    finish(&(messages as f64 / elapsed.as_secs_f64()).to_string()).await
}

/// Pushes each request to the inbox that its number selects.
pub(crate) async fn respond(url: &str, workers: u32) -> Result<()> {
    for _ in 0..workers {
        let mut client = QueueClient::consumer(url, QUEUE, "workers").await?;
        spawn_or_exit(async move {
            loop {
                let number = number_of(client.pop(QUEUE, Pop::Wait).await?)?;
                client.push(&format!("inbox-{number}"), &[&payload(number)])?;
                client.confirm().await?;
            }
        });
    }
    finish("ready").await
}

/// Echoes the calls of [`Route::Request`]. Each worker has its own session.
pub(crate) async fn serve(url: &str, workers: u32) -> Result<()> {
    let mut services = Vec::new();
    for _ in 0..workers {
        let echo = |payload: Payload| async { Ok::<_, !>(payload) };
        let client = Client::new(&[url], Options::default())?;
        services.push(client.serve(QUEUE, echo, WORKER_SLOTS).await?);
    }
    finish("ready").await
}

/// Each requester has its own connection, and waits for a reply before its next request.
pub(crate) async fn request(
    url: &str,
    requesters: u32,
    window: Window,
    route: Route,
) -> Result<()> {
    let measured = window.begin();
    let mut tasks = JoinSet::<Result<_>>::new();
    for number in 0..u64::from(requesters) {
        let inbox = format!("inbox-{number}");
        let mut client = QueueClient::consumer(url, &inbox, "").await?;
        let measured = measured.clone();
        tasks.spawn(async move {
            let request = payload(number);
            let mut latencies = Vec::new();
            while now() < measured.end || latencies.is_empty() {
                let sent = now();
                let reply = match route {
                    Route::PushAndPop => {
                        client.push(QUEUE, &[&request])?;
                        client.confirm().await?;
                        client.pop(&inbox, Pop::Wait).await?
                    }
                    Route::Request => client.call(QUEUE, &request).await?,
                };
                if reply != request.as_bytes() {
                    return Err("the reply differs from the request".into());
                }
                if sent >= measured.start {
                    latencies.push(now() - sent);
                }
            }
            Ok(latencies)
        });
    }
    report(&Result::<Vec<_>>::from_iter(tasks.join_all().await)?.concat()).await
}

/// Starts a consumer on each of `count` queues. Each sends the due times and latencies of its messages.
async fn start_consumers(
    url: &str,
    count: u32,
) -> Result<mpsc::UnboundedReceiver<(Duration, Duration)>> {
    let (sender, receiver) = mpsc::unbounded_channel();
    for index in 0..count {
        let queue = format!("inbox-{index}");
        let mut client = QueueClient::consumer(url, &queue, "").await?;
        let sender = sender.clone();
        spawn_or_exit(async move {
            loop {
                let due = Duration::from_nanos(number_of(client.pop(&queue, Pop::Wait).await?)?);
                sender.send((due, now() - due))?;
            }
        });
    }
    Ok(receiver)
}

/// Pushes to waiting consumers in turn, at a fixed rate. Latency counts from the due time.
pub(crate) async fn deliver(url: &str, consumers: u32, window: Window) -> Result<()> {
    let mut deliveries = start_consumers(url, consumers).await?;
    let mut producers = Vec::new();
    for _ in 0..PRODUCERS {
        producers.push(QueueClient::open(url).await?);
    }
    let measured = window.begin();
    let mut arrivals = Arrivals::new(DELIVERIES_PER_S)?;
    let mut pushed = 0;
    loop {
        let due = arrivals.next().await?;
        if due >= measured.end {
            break;
        }
        let queue = format!("inbox-{}", pushed % consumers);
        let producer = &mut producers[(pushed % PRODUCERS) as usize];
        producer.confirm().await?;
        producer.push(&queue, &[&payload(due.as_nanos() as u64)])?;
        producer.send().await?;
        pushed += 1;
    }
    let mut latencies = Vec::new();
    for _ in 0..pushed {
        let (due, latency) = deliveries.recv().await.ok_or("there are no consumers")?;
        if due >= measured.start {
            latencies.push(latency);
        }
    }
    report(&latencies).await
}

/// Keeps consumers waiting, each with its own connection and queue.
pub(crate) async fn park(url: &str, consumers: u32) -> Result<()> {
    let _deliveries = start_consumers(url, consumers).await?;
    // Lets the last consumer send its pop.
    tokio::task::yield_now().await;
    finish("ready").await
}

/// Leaves empty queues behind, by passing one message through each. Their names have 32 bytes.
pub(crate) async fn use_queues(url: &str, queues: u32) -> Result<()> {
    let mut client = QueueClient::open(url).await?;
    let payload = payload(0);
    for index in 0..queues {
        let queue = format!("inbox-{:010}-{index:015}", std::process::id());
        client.pass_through(&queue, &payload).await?;
    }
    finish("ready").await
}

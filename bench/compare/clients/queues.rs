//! Pushes and pops, without client libraries.

use std::time::Duration;

use tokio::sync::mpsc;
use tokio::task::JoinSet;

use crate::queue_client::{Pop, QueueClient};
use crate::schedule::{Arrivals, Window, now};
use crate::{Job, Payload, Result, finish, report, spawn_or_exit};

const QUEUE: &str = "jobs";
const DELIVERIES_PER_S: u32 = 2000;
/// They take turns, so that a push does not wait for the response to the previous one.
const PRODUCERS: u32 = 8;

fn payload(number: u64) -> String {
    String::from_utf8(Payload::new(number).encode()).expect("JSON is UTF-8")
}

fn number_of(payload: &[u8]) -> Result<u64> {
    Ok(serde_json::from_slice::<Payload>(payload)?.number)
}

#[derive(Clone, Copy)]
enum Limit {
    /// In total. It is rounded down to the same number of batches for each connection.
    Messages(usize),
    Time(Duration),
}

/// Pushes batches on each connection, or pops them if `pop` is set. Returns messages per second.
async fn transfer(job: &Job, limit: Limit, pop: Option<Pop>) -> Result<f64> {
    let mut clients = Vec::new();
    for _ in 0..job.count {
        clients.push(QueueClient::open(&job.url).await?);
    }
    let batch = job.batch;
    let start = now();
    let (batches_max, end) = match limit {
        Limit::Messages(messages) => (messages / batch / clients.len(), Duration::MAX),
        Limit::Time(duration) => (usize::MAX, start + duration),
    };
    let run = |mut client: QueueClient| async move {
        let payload = payload(0);
        let mut batches = 0;
        while batches < batches_max && (batches == 0 || now() < end) {
            if let Some(pop) = pop {
                client.pop(QUEUE, pop).await?;
            } else {
                client.push(QUEUE, &payload, batch)?;
                client.confirm().await?;
            }
            batches += 1;
        }
        client.confirm().await.map(|()| batches)
    };
    let results = JoinSet::from_iter(clients.into_iter().map(run)).join_all().await;
    let batches: usize = results.into_iter().sum::<Result<_>>()?;
    Ok((batches * batch) as f64 / (now() - start).as_secs_f64())
}

/// Fills a queue twice and reports the second rate, because the first includes page faults.
pub(crate) async fn fill(job: &Job) -> Result<()> {
    let mut admin = QueueClient::open(&job.url).await?;
    let mut rate = 0.0;
    for _ in 0..2 {
        admin.create_queue(QUEUE).await?;
        rate = transfer(job, Limit::Messages(job.messages), None).await?;
        admin.delete_queue(QUEUE).await?;
    }
    finish(&rate.to_string()).await
}

/// Fills a queue, and reports the rate at which it is emptied.
pub(crate) async fn drain(job: &Job, pop: Pop) -> Result<()> {
    let mut admin = QueueClient::open(&job.url).await?;
    admin.create_queue(QUEUE).await?;
    transfer(job, Limit::Messages(job.messages), None).await?;
    admin.create_group(QUEUE).await?;
    finish(&transfer(job, Limit::Messages(job.messages), Some(pop)).await?.to_string()).await
}

/// Pushes for the duration of the round, and reports the rate.
pub(crate) async fn append(job: &Job, window: Window) -> Result<()> {
    QueueClient::open(&job.url).await?.create_queue(QUEUE).await?;
    transfer(job, Limit::Time(window.warmup), None).await?;
    finish(&transfer(job, Limit::Time(window.duration), None).await?.to_string()).await
}

/// Pushes each request to the inbox that its number selects.
pub(crate) async fn respond(url: &str, responders: u32) -> Result<()> {
    for _ in 0..responders {
        let mut client = QueueClient::open(url).await?;
        spawn_or_exit(async move {
            loop {
                let number = number_of(client.pop(QUEUE, Pop::Wait).await?)?;
                client.push(&format!("inbox-{number}"), &payload(number), 1)?;
            }
        });
    }
    finish("ready").await
}

/// Each requester pushes a request, and waits for the reply in its own inbox.
pub(crate) async fn request(url: &str, requesters: u32, window: Window) -> Result<()> {
    let measured = window.begin();
    let mut tasks = JoinSet::<Result<_>>::new();
    for number in 0..u64::from(requesters) {
        let mut client = QueueClient::open(url).await?;
        let measured = measured.clone();
        tasks.spawn(async move {
            let inbox = format!("inbox-{number}");
            let request = payload(number);
            let mut latencies = Vec::new();
            while now() < measured.end || latencies.is_empty() {
                let sent = now();
                client.push(QUEUE, &request, 1)?;
                if client.pop(&inbox, Pop::Wait).await? != request.as_bytes() {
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
        let mut client = QueueClient::consumer(url, &queue).await?;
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
        producer.push(&queue, &payload(due.as_nanos() as u64), 1)?;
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
        client.push(&queue, &payload, 1)?;
        client.pop(&queue, Pop::AutoAck(1)).await?;
    }
    finish("ready").await
}

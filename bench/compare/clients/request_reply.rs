//! Request/reply with queen-rpc and async-nats.

use std::convert::Infallible;
use std::ops::Range;
use std::time::Duration;

use futures_util::StreamExt;
use queen_rpc::{Client, Options};
use tokio::task::JoinSet;

use crate::schedule::{Arrivals, Window, now};
use crate::{Payload, Result, finish, report};

const QUEUE: &str = "service.0";
/// The default of async-nats.
const TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Handler {
    /// Replies at once. Each worker has its own queue.
    Echo,
    /// Takes 500 ms for every 50th call and 2 ms for the others. The workers share one queue, and
    /// have one slot each.
    Uneven,
}

impl Handler {
    fn is_long(self, number: u64) -> bool {
        self == Handler::Uneven && number.is_multiple_of(50)
    }

    async fn run(self, payload: Payload) -> Payload {
        if self == Handler::Uneven {
            let work_ms = if self.is_long(payload.number) { 500 } else { 2 };
            tokio::time::sleep(Duration::from_millis(work_ms)).await;
        }
        payload
    }
}

pub(crate) async fn serve(url: &str, workers: u32, handler: Handler) -> Result<()> {
    let mut services = Vec::new();
    for worker in 0..workers {
        let (queue, slots) = match handler {
            Handler::Echo => (format!("service.{worker}"), 64),
            Handler::Uneven => (QUEUE.to_owned(), 1),
        };
        match Connection::open(url).await? {
            Connection::Queen(client) => {
                let run =
                    move |payload| async move { Ok::<_, Infallible>(handler.run(payload).await) };
                let service = client.serve(&queue, run, slots).await?;
                services.push((client, service));
            }
            Connection::Nats(client) => serve_nats(client, queue, handler).await?,
        }
    }
    finish("ready").await
}

/// Handles one request at a time. For an echo, that is faster than a task per request.
async fn serve_nats(client: async_nats::Client, subject: String, handler: Handler) -> Result<()> {
    let mut requests = client.queue_subscribe(subject, "workers".into()).await?;
    client.flush().await?;
    tokio::spawn(async move {
        while let Some(request) = requests.next().await {
            let payload = serde_json::from_slice(&request.payload).expect("a payload");
            let reply = handler.run(payload).await.encode();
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
        if url.starts_with("nats:") {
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
        let payload = Payload::new(number);
        let reply: Payload = match self {
            Connection::Queen(client) => client.request(queue, &payload, TIMEOUT).await?,
            Connection::Nats(client) => {
                let reply = client.request(queue, payload.encode().into()).await?;
                serde_json::from_slice(&reply.payload)?
            }
        };
        reply.check(number)
    }
}

/// Calls each target in turn, and returns the latencies of the calls that start in `measured`.
async fn call_repeatedly(
    targets: Vec<(Connection, &'static str)>,
    measured: Range<Duration>,
) -> Result<Vec<Duration>> {
    let mut latencies = Vec::new();
    for (number, (connection, queue)) in (0..).zip(targets.iter().cycle()) {
        let sent = now();
        if sent >= measured.end && !latencies.is_empty() {
            break;
        }
        connection.call(queue, number).await?;
        if sent >= measured.start {
            latencies.push(now() - sent);
        }
    }
    Ok(latencies)
}

pub(crate) async fn closed_loop(url: &str, callers: u32, window: Window) -> Result<()> {
    let connection = Connection::ready(url, QUEUE).await?;
    let measured = window.begin();
    let caller = |_| call_repeatedly(vec![(connection.clone(), QUEUE)], measured.clone());
    let mut latencies = Vec::new();
    for result in JoinSet::from_iter((0..callers).map(caller)).join_all().await {
        latencies.extend(result?);
    }
    report(&latencies).await
}

/// Makes one call at a time, over many clients and queues, to average over their shards.
pub(crate) async fn take_turns(url: &str, clients: u32, window: Window) -> Result<()> {
    let mut targets = Vec::new();
    for client in 0..clients {
        let queue: &str = format!("service.{client}").leak();
        targets.push((Connection::ready(url, queue).await?, queue));
    }
    report(&call_repeatedly(targets.clone(), window.begin()).await?).await
}

/// Starts each call when it is due, and counts its latency from then. Leaves out long calls.
pub(crate) async fn open_loop(
    url: &str,
    rate_per_s: u32,
    window: Window,
    handler: Handler,
) -> Result<()> {
    let connection = Connection::ready(url, QUEUE).await?;
    let measured = window.begin();
    let start = measured.start;
    let mut arrivals = Arrivals::new(rate_per_s)?;
    let mut calls = JoinSet::<Result<Option<Duration>>>::new();
    let mut latencies = Vec::new();
    for number in 0.. {
        let due = arrivals.next().await?;
        if due >= measured.end {
            break;
        }
        let connection = connection.clone();
        calls.spawn(async move {
            connection.call(QUEUE, number).await?;
            Ok((due >= start && !handler.is_long(number)).then(|| now() - due))
        });
        while let Some(result) = calls.try_join_next() {
            latencies.extend(result??);
        }
    }
    drop(arrivals);
    for result in calls.join_all().await {
        latencies.extend(result?);
    }
    report(&latencies).await
}

//! Publish/subscribe with many subscribers.

use std::time::Duration;

use tokio::sync::mpsc;

use crate::pub_sub::{Connection, Event};
use crate::schedule::{Arrivals, Window, now};
use crate::{Payload, Result, finish, report, spawn_or_exit};

const TOPIC: &str = "events";
/// docs/reference/benchmarks.md states it.
const STEADY_PUBLISHES_PER_S: u32 = 20;

/// The deliveries of each message whose latency is reported.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Deliveries {
    All,
    Last,
}

/// Reports the arrival time of each message. Fails if one is missing or repeated.
async fn receive(
    mut subscriber: Connection,
    arrivals: &mpsc::UnboundedSender<Result<Duration>>,
) -> Result<()> {
    for number in 0.. {
        let Event::Message(payload) = subscriber.next().await? else {
            return Err("expected a message".into());
        };
        payload.check(number)?;
        arrivals.send(Ok(now()))?;
    }
    Ok(())
}

/// Each subscriber has its own connection. Returns the arrival times of their messages.
async fn start_subscribers(
    url: &str,
    count: u32,
) -> Result<mpsc::UnboundedReceiver<Result<Duration>>> {
    let (sender, arrivals) = mpsc::unbounded_channel();
    for _ in 0..count {
        let subscriber = Connection::subscribe(url, TOPIC).await?;
        let sender = sender.clone();
        tokio::spawn(async move {
            if let Err(error) = receive(subscriber, &sender).await {
                let _ = sender.send(Err(error));
            }
        });
    }
    Ok(arrivals)
}

/// Publishes each message when all subscribers have the previous one, so no server can batch.
pub(crate) async fn publish(
    url: &str,
    subscribers: u32,
    window: Window,
    reported: Deliveries,
) -> Result<()> {
    let mut arrivals = start_subscribers(url, subscribers).await?;
    let mut publisher = Connection::open(url).await?;
    // While a task is ready, Tokio polls the sockets without sleeping. Otherwise a server would pay
    // for waking this thread, and the faster that it reads, the more often.
    tokio::spawn(async {
        loop {
            tokio::task::yield_now().await;
        }
    });
    let measured = window.begin();
    let mut latencies = Vec::new();
    for number in 0.. {
        let sent = now();
        if sent >= measured.end && !latencies.is_empty() {
            break;
        }
        publisher.publish(TOPIC, &Payload::new(number)).await?;
        for count in 1..=subscribers {
            let arrival = arrivals.recv().await.ok_or("there are no subscribers")??;
            if sent >= measured.start && (reported == Deliveries::All || count == subscribers) {
                latencies.push(arrival - sent);
            }
        }
    }
    report(&latencies).await
}

/// Publishes at a fixed rate, and prints a line whenever all subscribers have a message.
pub(crate) async fn publish_steadily(url: &str, subscribers: u32) -> Result<()> {
    let mut arrivals = start_subscribers(url, subscribers).await?;
    let mut publisher = Connection::open(url).await?;
    let mut schedule = Arrivals::new(STEADY_PUBLISHES_PER_S)?;
    for number in 0.. {
        publisher.publish(TOPIC, &Payload::new(number)).await?;
        for _ in 0..subscribers {
            arrivals.recv().await.ok_or("there are no subscribers")??;
        }
        println!("delivered");
        schedule.next().await?;
    }
    Ok(())
}

/// Opens connections that each subscribe to the same topics, and only answer pings.
pub(crate) async fn subscribe_to_many(url: &str, connections: u32, topics: u32) -> Result<()> {
    for _ in 0..connections {
        let mut connection = Connection::open(url).await?;
        for id in 1..=topics {
            connection.add_subscription(id, &format!("many.{}.{id}", std::process::id())).await?;
        }
        spawn_or_exit(async move { connection.next().await.map(drop) });
    }
    finish("ready").await
}

/// Opens connections that each subscribe to a topic of their own, and only answer pings.
pub(crate) async fn idle(url: &str, subscribers: u32) -> Result<()> {
    for index in 0..subscribers {
        let topic = format!("idle.{}.{index}", std::process::id());
        let mut subscriber = Connection::subscribe(url, &topic).await?;
        spawn_or_exit(async move { subscriber.next().await.map(drop) });
    }
    finish("ready").await
}

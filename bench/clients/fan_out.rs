//! Publish/subscribe with many subscribers.

use std::time::Duration;

use tokio::sync::mpsc;

use crate::protocol::{Connection, Event};
use crate::schedule::{Window, now};
use crate::{Payload, Result, finish, report};

const TOPIC: &str = "events";
/// Enough messages to fill a socket's buffers, and a queue with the default limits.
const STALLED_BACKLOG: u64 = 20_000;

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

/// Publishes each message when all subscribers have the previous one, so no server can batch.
/// Each subscriber has its own connection.
pub(crate) async fn publish(
    url: &str,
    subscribers: u32,
    window: Window,
    reported: Deliveries,
) -> Result<()> {
    let (sender, mut arrivals) = mpsc::unbounded_channel();
    for index in 0..subscribers {
        let subscriber = Connection::subscribe(url, TOPIC, &format!("group.{index}")).await?;
        let sender = sender.clone();
        tokio::spawn(async move {
            if let Err(error) = receive(subscriber, &sender).await {
                let _ = sender.send(Err(error));
            }
        });
    }
    let mut publisher = Connection::open(url).await?;
    let measured = window.begin();
    let mut latencies = Vec::new();
    for number in 0.. {
        let sent = now();
        if sent >= measured.end {
            break;
        }
        publisher.publish(TOPIC, &Payload::new(number)).await?;
        for count in 1..=subscribers {
            let arrival = arrivals.recv().await.expect("this function has a sender")?;
            if sent >= measured.start && (reported == Deliveries::All || count == subscribers) {
                latencies.push(arrival - sent);
            }
        }
    }
    report(&latencies).await
}

/// Like [`publish`], with a further subscriber that has a backlog and does not read.
pub(crate) async fn publish_with_stalled(
    url: &str,
    subscribers: u32,
    window: Window,
) -> Result<()> {
    let mut stalled = Connection::subscribe(url, TOPIC, "stalled").await?;
    tokio::spawn(async move {
        while stalled.keep_alive().await.is_ok() {
            tokio::time::sleep(Duration::from_secs(1)).await;
        }
        eprintln!("the stalled subscriber was disconnected");
        std::process::exit(1);
    });
    let mut publisher = Connection::open(url).await?;
    for number in 0..STALLED_BACKLOG {
        publisher.publish(TOPIC, &Payload::new(number)).await?;
    }
    drop(publisher);
    publish(url, subscribers, window, Deliveries::Last).await
}

/// Subscribes to many topics on one connection.
pub(crate) async fn subscribe_to_many(url: &str, topics: u32) -> Result<()> {
    let mut connection = Connection::open(url).await?;
    for id in 0..topics {
        let topic = format!("many.{}.{id}", std::process::id());
        connection.add_subscription(id, &topic, "group").await?;
    }
    finish("ready").await
}

/// Opens connections that each subscribe to a topic of their own, and only answer pings.
pub(crate) async fn idle(url: &str, subscribers: u32) -> Result<()> {
    for index in 0..subscribers {
        let topic = format!("idle.{}.{index}", std::process::id());
        let mut subscriber = Connection::subscribe(url, &topic, "group").await?;
        tokio::spawn(async move {
            if let Err(error) = subscriber.next().await {
                eprintln!("an idle subscriber failed: {error}");
                std::process::exit(1);
            }
        });
    }
    finish("ready").await
}

//! Publish/subscribe with many subscribers.

use std::time::Duration;

use tokio::sync::mpsc;

use crate::pub_sub::{Connection, Event};
use crate::schedule::{Window, now};
use crate::{Payload, Result, finish, report, spawn_or_exit};

const TOPIC: &str = "events";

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
        let subscriber = Connection::subscribe(url, TOPIC, &format!("subscriber.{index}")).await?;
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
        if sent >= measured.end && !latencies.is_empty() {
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

/// Subscribes to many topics on one connection.
pub(crate) async fn subscribe_to_many(url: &str, topics: u32) -> Result<()> {
    let mut connection = Connection::open(url).await?;
    for id in 1..=topics {
        let topic = format!("many.{}.{id}", std::process::id());
        connection.add_subscription(id, &topic, "subscriber").await?;
    }
    finish("ready").await
}

/// Opens connections that each subscribe to a topic of their own, and only answer pings.
pub(crate) async fn idle(url: &str, subscribers: u32) -> Result<()> {
    for index in 0..subscribers {
        let topic = format!("idle.{}.{index}", std::process::id());
        let mut subscriber = Connection::subscribe(url, &topic, "subscriber").await?;
        spawn_or_exit(async move { subscriber.next().await.map(drop) });
    }
    finish("ready").await
}

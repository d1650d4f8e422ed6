//! Publish/subscribe with one connection per subscriber.

use std::time::Duration;

use tokio::sync::mpsc;

use crate::protocol::{Connection, Event};
use crate::schedule::{Window, now};
use crate::{Payload, Result, finish, report};

const TOPIC: &str = "events";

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
pub(crate) async fn publish(url: &str, subscribers: u32, window: Window) -> Result<()> {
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
        for _ in 0..subscribers {
            let arrival = arrivals.recv().await.expect("this function has a sender")?;
            if sent >= measured.start {
                latencies.push(arrival - sent);
            }
        }
    }
    report(&latencies).await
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

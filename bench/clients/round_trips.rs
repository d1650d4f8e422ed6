//! Measures request/reply in Rust. bench/record.py describes the arguments and output.

use std::convert::Infallible;
use std::error::Error;
use std::time::{Duration, Instant};

use futures_util::StreamExt;
use queen_rpc::{Client, Options};
use tokio::task::JoinSet;

#[derive(Clone)]
enum Requester {
    Queen(Client),
    Nats(async_nats::Client),
}

async fn caller(requester: Requester, start: Instant, end: Instant) -> Vec<u128> {
    let payload: &str = "x".repeat(256).leak();
    let mut latencies = Vec::new();
    loop {
        let sent = Instant::now();
        let length = match &requester {
            Requester::Queen(client) => {
                let reply = client.request::<String>("echo", payload, Duration::from_secs(10));
                reply.await.expect("a reply").len()
            }
            Requester::Nats(client) => {
                let reply = client.request("echo", payload.into());
                reply.await.expect("a reply").payload.len()
            }
        };
        assert_eq!(length, payload.len());
        if sent >= start {
            latencies.push(sent.elapsed().as_nanos());
        }
        if sent >= end {
            return latencies;
        }
    }
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn Error>> {
    let [_, url, callers, seconds] = &Vec::from_iter(std::env::args())[..] else {
        return Err("usage: queen-rpc-bench URL CALLERS SECONDS".into());
    };
    let _service;
    let requester = if url.starts_with("nats:") {
        let responder = async_nats::connect(url).await?;
        let mut requests = responder.queue_subscribe("echo", "workers".into()).await?;
        responder.flush().await?;
        tokio::spawn(async move {
            while let Some(request) = requests.next().await {
                let reply = responder.publish(request.reply.expect("an inbox"), request.payload);
                reply.await.expect("the reply is sent");
            }
        });
        Requester::Nats(async_nats::connect(url).await?)
    } else {
        let responder = Client::new(&[url], Options::default())?;
        let echo = |payload: String| async { Ok::<_, Infallible>(payload) };
        _service = responder.serve("echo", echo, 64).await?;
        Requester::Queen(Client::new(&[url], Options::default())?)
    };
    let duration = Duration::from_secs_f64(seconds.parse()?);
    let start = Instant::now() + duration;
    let callers = (0..callers.parse()?).map(|_| caller(requester.clone(), start, start + duration));
    println!("{:?}", JoinSet::from_iter(callers).join_all().await.concat());
    Ok(())
}

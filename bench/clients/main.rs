//! The Rust clients of the benchmarks. bench/workloads.py describes the arguments and output.

mod fan_out;
mod protocol;
mod request_reply;
mod schedule;

use std::future::pending;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use fan_out::Deliveries;
use request_reply::Handler;
use schedule::Window;

type Result<T> = std::result::Result<T, Box<dyn std::error::Error + Send + Sync>>;

/// About 256 bytes of JSON.
#[derive(Serialize, Deserialize)]
struct Payload {
    number: u64,
    text: String,
}

impl Payload {
    const TEXT_BYTES: usize = 232;

    fn new(number: u64) -> Payload {
        Payload { number, text: "x".repeat(Payload::TEXT_BYTES) }
    }

    fn encode(&self) -> Vec<u8> {
        let mut json = Vec::with_capacity(2 * Payload::TEXT_BYTES);
        serde_json::to_writer(&mut json, self).expect("a payload is valid JSON");
        json
    }

    fn check(&self, number: u64) -> Result<()> {
        if self.number != number || self.text.len() != Payload::TEXT_BYTES {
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

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<()> {
    let [_, role, url, count, warmup_s, duration_s] = &Vec::from_iter(std::env::args())[..] else {
        return Err("usage: queen-rpc-bench ROLE URL COUNT WARMUP_S DURATION_S".into());
    };
    let count = count.parse()?;
    let window = Window {
        warmup: Duration::from_secs_f64(warmup_s.parse()?),
        duration: Duration::from_secs_f64(duration_s.parse()?),
    };
    match role.as_str() {
        "echo" => request_reply::serve(url, count, Handler::Echo).await,
        "uneven" => request_reply::serve(url, count, Handler::Uneven).await,
        "closed-loop" => request_reply::closed_loop(url, count, window).await,
        "open-loop" => request_reply::open_loop(url, count, window, Handler::Echo).await,
        "short-calls" => request_reply::open_loop(url, count, window, Handler::Uneven).await,
        "take-turns" => request_reply::take_turns(url, count, window).await,
        "fan-out" => fan_out::publish(url, count, window, Deliveries::All).await,
        "last-delivery" => fan_out::publish(url, count, window, Deliveries::Last).await,
        "one-stalled" => fan_out::publish_with_stalled(url, count, window).await,
        "many-topics" => fan_out::subscribe_to_many(url, count).await,
        "idle" => fan_out::idle(url, count).await,
        _ => Err(format!("unknown role {role}").into()),
    }
}

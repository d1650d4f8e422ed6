//! The soak test's client for the Rust library. `client.py` describes what each client does.

use std::io::{Read, Write};
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::{Duration, Instant};

use futures_util::stream;
use queen_rpc::{Client, Error, Event, Options, Payload, Subscription};
use serde_json::{Value, json};
use tokio::task::JoinSet;
use tokio::time::sleep;

const QUEUES: usize = 4;
const TIMEOUT: Duration = Duration::from_secs(10);
const STREAM_TIMEOUT: Duration = Duration::from_secs(20);
const PAUSE_AFTER_ERROR: Duration = Duration::from_millis(50);
const ID_BYTES: usize = 40;
const TENANT: &str = "00000000-0000-0000-0000-000000000001";

static EVENTS: Mutex<Vec<Value>> = Mutex::new(Vec::new());
static STOPPING: AtomicBool = AtomicBool::new(false);

fn record(event: Value) {
    EVENTS.lock().expect("not poisoned").push(event);
}

fn flush(name: &str) {
    let events = std::mem::take(&mut *EVENTS.lock().expect("not poisoned"));
    let line = format!("\n{}\n", json!([name, Value::Array(events)]));
    std::io::stdout().write_all(line.as_bytes()).expect("the history is writable");
}

async fn echo(request: Value) -> Result<Value, Error> {
    record(json!(["ran", request["id"]]));
    if request["slow"] == true {
        sleep(Duration::from_millis(100)).await;
    }
    Ok(json!({"echo": request}))
}

async fn echo_bytes(request: Payload) -> Result<Payload, &'static str> {
    let Payload::Bytes(bytes) = &request else { return Err("expected bytes") };
    record(json!(["ran", String::from_utf8_lossy(&bytes[..ID_BYTES]).trim_end()]));
    Ok(request)
}

fn parts(request: Value) -> impl stream::Stream<Item = Result<Value, Error>> {
    record(json!(["ran", request["id"]]));
    let count = request["count"].as_u64().expect("a count");
    stream::iter((0..count).map(move |index| Ok(json!([index, request]))))
}

async fn call(client: &Client, id: &str, n: usize) -> Result<bool, Error> {
    let request = json!({"id": id, "slow": n % 100 == 99, "text": "é\"".repeat(n % 64)});
    let reply: Value = client.request(&format!("call.{}", n % QUEUES), &request, TIMEOUT).await?;
    Ok(reply == json!({"echo": request}))
}

async fn large(client: &Client, id: &str, n: usize) -> Result<bool, Error> {
    let mut request = format!("{id:ID_BYTES$}").into_bytes();
    request.extend(format!("{id},").repeat(n * 7919 % 50_000).bytes());
    let queue = format!("large.{}", n % QUEUES);
    let reply = client.request(&queue, Payload::Bytes(request.clone()), TIMEOUT).await?;
    Ok(matches!(reply, Payload::Bytes(bytes) if bytes == request))
}

async fn read_stream(client: &Client, id: &str, n: usize) -> Result<bool, Error> {
    let count = n * 37 % 100;
    let request = json!({"id": id, "count": count, "text": "x".repeat(n % 7 * 1000)});
    let queue = format!("stream.{}", n % QUEUES);
    let mut parts = client.request_stream::<Value>(&queue, &request, STREAM_TIMEOUT).await?;
    let mut index = 0;
    while let Some(part) = parts.next().await {
        if part? != json!([index, request]) {
            return Ok(false);
        }
        if n % 11 == 10 && index == 5 {
            return Ok(true);
        }
        index += 1;
    }
    Ok(index == count)
}

/// Records the end of an operation, and returns whether it succeeded.
async fn finish(
    kind: &str,
    lane: usize,
    id: &str,
    start: Instant,
    result: Result<bool, Error>,
) -> bool {
    let outcome = match &result {
        Ok(true) => "ok",
        Ok(false) => "corrupt",
        Err(error) => error.code(),
    };
    record(json!([kind, lane, id, outcome, start.elapsed().as_millis()]));
    if result.is_err() {
        sleep(PAUSE_AFTER_ERROR).await;
    }
    result.is_ok()
}

async fn make_calls(client: Client, name: &str, kind: &str, lane: usize) {
    for n in (0..).take_while(|_| !STOPPING.load(Relaxed)) {
        let id = format!("{name}/{kind}{lane}/{n}");
        let start = Instant::now();
        let result = match kind {
            "call" => call(&client, &id, n).await,
            "large" => large(&client, &id, n).await,
            _ => read_stream(&client, &id, n).await,
        };
        finish(kind, lane, &id, start, result).await;
    }
}

async fn publish(client: Client, name: &str, topic: usize) {
    let (mut series, mut n) = (0, 0);
    while !STOPPING.load(Relaxed) {
        let id = format!("{name}/{topic}.{series}/{n}");
        let start = Instant::now();
        let result = client.publish(&format!("topic.{topic}"), &id, Duration::from_secs(60)).await;
        n += 1;
        if !finish("publish", topic, &id, start, result.map(|()| true)).await {
            (series, n) = (series + 1, 0);
        }
    }
}

async fn follow(mut subscription: Subscription, topic: usize) {
    let mut count = 0;
    while let Some(event) = subscription.next::<String>().await {
        match event.expect("the subscription continues") {
            Event::Message(id) => record(json!(["message", topic, id])),
            Event::Gap => record(json!(["gap", topic])),
        }
        count += 1;
        if topic == 0 && count % 5000 == 0 {
            sleep(Duration::from_secs(5)).await;
        }
    }
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Error> {
    let arguments = Vec::from_iter(std::env::args()).leak();
    let name = arguments[1].as_str();
    let tenant = Some(TENANT.to_owned());
    let options = Options { tenant, publish_timeout: TIMEOUT, ..Options::default() };
    let client = Client::new(&arguments[2..], options)?;
    tokio::spawn(async {
        loop {
            sleep(Duration::from_millis(200)).await;
            flush(name);
        }
    });
    let mut services = Vec::new();
    let mut lanes = JoinSet::new();
    for queue in 0..QUEUES {
        services.push(client.serve(&format!("call.{queue}"), echo, 16).await?);
        services.push(client.serve(&format!("large.{queue}"), echo_bytes, 2).await?);
        services.push(client.serve_stream(&format!("stream.{queue}"), parts, 2).await?);
        tokio::spawn(follow(client.subscribe(&format!("topic.{queue}")).await?, queue));
        lanes.spawn(publish(client.clone(), name, queue));
    }
    for (kind, count) in [("call", 16), ("large", 1), ("stream", 2)] {
        for lane in 0..count {
            lanes.spawn(make_calls(client.clone(), name, kind, lane));
        }
    }
    let _ = tokio::task::spawn_blocking(|| std::io::stdin().read(&mut [0])).await;
    STOPPING.store(true, Relaxed);
    lanes.join_all().await;
    for service in services {
        service.close().await;
    }
    flush(name);
    Ok(())
}

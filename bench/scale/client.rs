//! The rows of the Rust library. client_process.py describes the protocol, and job.py the input.

use std::io::stdin;
use std::time::Duration;

use futures_util::future::try_join_all;
use queen_rpc::{Client, Event, MemberEvent, Options, RequestOptions, ServeOptions, Subscription};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

type Result<T> = std::result::Result<T, Box<dyn std::error::Error>>;

const CONCURRENCY: usize = 16;
const LONG: Duration = Duration::from_secs(300);

#[derive(Clone, Deserialize, Serialize)]
struct Item {
    key: String,
    partition: String,
    amount: u64,
    tags: Vec<String>,
    text: String,
}

#[derive(Deserialize)]
struct Job {
    feature: String,
    url: String,
    name: String,
    items: Vec<Item>,
}

impl Job {
    fn name_of(&self, item: &Item) -> String {
        format!("{}.{}", self.name, item.key)
    }
}

/// Defines `FEATURES` and `run` from the names of the rows.
macro_rules! rows {
    ($($row:ident),*) => {
        const FEATURES: &[&str] = &[$(stringify!($row)),*];

        async fn run(client: &Client, job: &Job) -> Result<Value> {
            match job.feature.as_str() {
                $(stringify!($row) => Ok($row(client, job).await?.into()),)*
                other => Err(format!("no row for {other}").into()),
            }
        }
    };
}

rows! {
    call, call_served, call_routing_key, call_max_wait, call_burst, reply_stream, broadcast,
    many_services, topic, fan_out, many_topics, member_list, member_watch
}

/// Runs `CONCURRENCY` actions at a time. The results are in no particular order.
async fn each<T, R>(values: Vec<T>, action: impl AsyncFn(T) -> Result<R>) -> Result<Vec<R>> {
    let values = std::cell::RefCell::new(values.into_iter());
    let next = || values.borrow_mut().next();
    let shares = (0..CONCURRENCY).map(async |_| {
        let mut results = Vec::new();
        while let Some(value) = next() {
            results.push(action(value).await?);
        }
        Result::Ok(results)
    });
    Ok(try_join_all(shares).await?.into_iter().flatten().collect())
}

async fn each_item<R>(job: &Job, action: impl AsyncFn(&Item) -> Result<R>) -> Result<Vec<R>> {
    each(job.items.iter().collect(), async |item| action(item).await).await
}

async fn echo(item: Item) -> std::result::Result<Item, String> {
    Ok(item)
}

async fn next_key(subscription: &mut Subscription) -> Result<String> {
    match subscription.next::<Item>().await.transpose()? {
        Some(Event::Message(item)) => Ok(item.key),
        _ => Err("a message is missing".into()),
    }
}

/// Reads one message of each subscription, and closes it.
async fn last_keys(subscriptions: Vec<Subscription>) -> Result<Vec<String>> {
    each(subscriptions, async |mut subscription| {
        let key = next_key(&mut subscription).await;
        subscription.close().await;
        key
    })
    .await
}

async fn call_each(
    client: &Client,
    job: &Job,
    adjust: impl Fn(RequestOptions, &Item) -> RequestOptions,
) -> Result<Vec<String>> {
    each_item(job, async |item| {
        Ok(client.request::<Item>(&job.name, item, adjust(LONG.into(), item)).await?.key)
    })
    .await
}

async fn call(client: &Client, job: &Job) -> Result<Vec<String>> {
    call_each(client, job, |options, _| options).await
}

async fn call_served(client: &Client, job: &Job) -> Result<Vec<String>> {
    let _service = client.serve(&job.name, echo, CONCURRENCY).await?;
    call(client, job).await
}

async fn call_routing_key(client: &Client, job: &Job) -> Result<Vec<String>> {
    call_each(client, job, |options, item| options.routing_key(&item.partition)).await
}

async fn call_max_wait(client: &Client, job: &Job) -> Result<Vec<String>> {
    let limit = |item: &Item| Duration::from_millis(60_000 + item.amount % 60_000);
    call_each(client, job, |options, item| options.max_wait(limit(item))).await
}

async fn call_burst(client: &Client, job: &Job) -> Result<Vec<String>> {
    let calls = job.items.iter().map(|item| client.request::<Item>(&job.name, item, LONG));
    Ok(try_join_all(calls).await?.into_iter().map(|reply| reply.key).collect())
}

async fn reply_stream(client: &Client, job: &Job) -> Result<Vec<String>> {
    let mut parts = client.request_stream::<Item>(&job.name, 0, LONG).await?;
    let mut keys = Vec::new();
    while let Some(part) = parts.next().await {
        keys.push(part?.key);
    }
    Ok(keys)
}

async fn broadcast(client: &Client, job: &Job) -> Result<Vec<String>> {
    let _services = each_item(job, async |item| {
        let item = item.clone();
        let options = ServeOptions { broadcast: true, ..ServeOptions::from(1) };
        Ok(client.serve(&job.name, move |_: u8| echo(item.clone()), options).await?)
    })
    .await?;
    let mut replies = client.request_many(&job.name, 0, LONG).await?;
    let mut keys = Vec::new();
    while let Some(reply) = replies.next::<Item>().await {
        keys.push(reply?.key);
    }
    Ok(keys)
}

async fn many_services(client: &Client, job: &Job) -> Result<Vec<String>> {
    let services =
        each_item(job, async |item| Ok(client.serve(&job.name_of(item), echo, 1).await?)).await?;
    let keys = each_item(job, async |item| {
        Ok(client.request::<Item>(&job.name_of(item), item, LONG).await?.key)
    })
    .await?;
    each(services, async |service| {
        service.close().await;
        Ok(())
    })
    .await?;
    Ok(keys)
}

async fn topic(client: &Client, job: &Job) -> Result<Vec<String>> {
    let mut subscription = client.subscribe(&job.name).await?;
    each_item(job, async |item| Ok(client.publish(&job.name, item, LONG).await?)).await?;
    let mut keys = Vec::new();
    while keys.len() < job.items.len() {
        keys.push(next_key(&mut subscription).await?);
    }
    Ok(keys)
}

async fn fan_out(client: &Client, job: &Job) -> Result<usize> {
    let subscriptions = each_item(job, async |_| Ok(client.subscribe(&job.name).await?)).await?;
    client.publish(&job.name, &job.items[0], LONG).await?;
    Ok(last_keys(subscriptions).await?.iter().filter(|key| **key == job.items[0].key).count())
}

async fn many_topics(client: &Client, job: &Job) -> Result<Vec<String>> {
    let subscriptions =
        each_item(job, async |item| Ok(client.subscribe(&job.name_of(item)).await?)).await?;
    each_item(job, async |item| Ok(client.publish(&job.name_of(item), item, LONG).await?)).await?;
    last_keys(subscriptions).await
}

async fn member_list(client: &Client, job: &Job) -> Result<Vec<Value>> {
    Ok(client.members(&job.name).await?.into_iter().map(|member| member.label).collect())
}

async fn member_watch(client: &Client, job: &Job) -> Result<Vec<Value>> {
    let mut watch = client.watch_members(&job.name).await?;
    watch.next().await.transpose()?;
    let mut subscriptions = Vec::new();
    let mut joined = Vec::new();
    for item in &job.items {
        subscriptions.push(client.subscribe_with_label(&job.name, &item.key).await?);
        if let Some(MemberEvent::Joined(member)) = watch.next().await.transpose()? {
            joined.push(member.label);
        }
    }
    Ok(joined)
}

/// Waits in a thread, so that the session keeps its heartbeat.
async fn read_line() -> Result<Option<String>> {
    Ok(tokio::task::spawn_blocking(|| stdin().lines().next()).await?.transpose()?)
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<()> {
    println!("{}", json!(FEATURES));
    let mut shared_client = None;
    while let Some(line) = read_line().await? {
        let job: Job = serde_json::from_str(&line)?;
        drop(line);
        let client = match &shared_client {
            Some(client) => client,
            None => shared_client.insert(Client::new(&[&job.url], Options::default())?),
        };
        println!("null");
        read_line().await?;
        let outcome = run(client, &job).await?;
        println!("null");
        read_line().await?;
        println!("{outcome}");
    }
    Ok(())
}

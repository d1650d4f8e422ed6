//! The `push`, `publish`, `tail` and `subscribe` commands. Payloads pass through as text, so numbers
//! and key order are preserved. `pop` and `bench` share their `Client` methods.

use std::collections::{BTreeMap, HashMap, VecDeque};
use std::iter::zip;
use std::thread;
use std::time::Duration;

use queen_rpc::{Event, Payload};
use queen_types::limits::POP_PARTITIONS_MAX;
use queen_wire::text::wildcard_warning;
use serde::Deserialize;
use serde_json::value::RawValue;
use serde_json::{Value, json};

use super::args::{PublishArgs, PushArgs, TailArgs};
use super::client::{Client, escape, register};
use super::json::elements;
use super::producer::{Destination, Producer, send_input};
use super::signals::Signals;
use super::{CliError, CliResult, lookup, output};

const FETCH_PARTITIONS_MAX: usize = 256;
const TAIL_INTERVAL: Duration = Duration::from_millis(250);

/// The fields of a message, as JSON text.
pub(super) type Message = BTreeMap<String, Box<RawValue>>;

/// A pop response, or the entry for one partition in a fetch response.
#[derive(Deserialize)]
pub(super) struct Popped {
    #[serde(default, alias = "records")]
    pub messages: Vec<Message>,
}

pub(super) fn field<'a>(message: &'a Message, name: &str) -> &'a RawValue {
    message.get(name).map_or(RawValue::NULL, |value| value)
}

impl Client {
    pub(super) fn pop(
        &self,
        queue: &str,
        group: &str,
        batch: usize,
        wait: Duration,
    ) -> CliResult<Vec<Message>> {
        let queue = escape(queue);
        let group = escape(group);
        let path = if self.options.ephemeral {
            format!("ephemeral/pop?queue={queue}&group={group}&transient=true")
        } else {
            // Each message may be in a partition of its own.
            let partitions = batch.min(POP_PARTITIONS_MAX as usize);
            format!(
                "pop/queue/{queue}?consumerGroup={group}&subscriptionMode=all&partitions={partitions}"
            )
        };
        let path = format!(
            "{path}&batch={batch}&wait={}&timeout={}",
            !wait.is_zero(),
            wait.as_millis().max(1)
        );
        Ok(self.get::<Popped>(&path)?.messages)
    }

    pub(super) fn ack(
        &self,
        queue: &str,
        group: &str,
        messages: &[Message],
        status: &str,
    ) -> CliResult {
        let select = |keys: &[&str]| {
            Value::from_iter(messages.iter().map(|message| {
                let fields = keys.iter().map(|key| (*key, json!(field(message, key))));
                Value::from_iter(fields.chain([("status", json!(status))]))
            }))
        };
        let accepted = if self.options.ephemeral {
            let response: Value = self.post(
                "ephemeral/ack",
                json!({"queue": queue, "group": group, "acks": select(&["id"])}),
            )?;
            elements(&response["results"]).iter().all(|result| result["outcome"] == "acked")
        } else {
            let acks = select(&["transactionId", "partitionId", "leaseId"]);
            let response: Value =
                self.post("ack/batch", json!({"consumerGroup": group, "acknowledgments": acks}))?;
            elements(&response).iter().all(|result| result["success"] == true)
        };
        accepted.then_some(()).ok_or_else(|| {
            CliError::Failed(
                "the lease expired; the last messages will be delivered again".to_owned(),
            )
        })
    }

    /// Formats the payload or, with `--json`, the whole message as one line.
    pub(super) fn format(&self, message: &Message) -> CliResult<String> {
        let text = if self.options.json {
            serde_json::to_string(message)?
        } else {
            message.get("data").map_or(field(message, "payload"), |data| data).get().to_owned()
        };
        Ok(output::escape(&text))
    }

    fn print(&self, message: &Message) -> CliResult {
        output::line(self.format(message)?)
    }
}

pub(super) fn push(client: &Client, args: &PushArgs, signals: &Signals) -> CliResult {
    let producer = Producer::new(client, &args.queue, Destination::Partition(&args.partition));
    send_input(&producer, args.payload.as_ref(), signals)
}

pub(super) fn publish(client: &Client, args: &PublishArgs, signals: &Signals) -> CliResult {
    warn_about_wildcard(&args.topic);
    let producer = Producer::new(client, &args.topic, Destination::Subscribers);
    send_input(&producer, args.payload.as_ref(), signals)
}

pub(super) fn tail(client: &Client, args: &TailArgs) -> CliResult {
    if !client.options.ephemeral {
        return tail_durable(client, args, args.count.unwrap_or(usize::MAX));
    }
    if args.from_start {
        return Err(CliError::Usage(
            "--from-start needs a durable queue; read an ephemeral one with `pop --group`"
                .to_owned(),
        ));
    }
    warn_about_wildcard(&args.queue);
    client.with_session(async |session| {
        let subscription = register(session.observe(&args.queue)).await?;
        warn_if_service(client, &args.queue);
        print_subscription(client, subscription, args.count).await
    })
}

/// Checks on a thread, so that a slow lookup delays no message. A queue can have the same name.
fn warn_if_service(client: &Client, name: &str) {
    let (options, name) = (client.options.clone(), name.to_owned());
    thread::spawn(move || {
        if lookup::is_service(options, &name) {
            output::warn(format!(
                "warning: {name} is a service, and calls are not messages, so `tail` does not show \
                 them; see `queen services {name}`"
            ));
        }
    });
}

fn warn_about_wildcard(topic: &str) {
    if let Some(warning) = wildcard_warning(topic) {
        output::warn(format!("warning: {warning}"));
    }
}

pub(super) fn subscribe(client: &Client, topic: &str, count: Option<usize>) -> CliResult {
    warn_about_wildcard(topic);
    client.with_session(async |session| {
        print_subscription(client, register(session.subscribe(topic)).await?, count).await
    })
}

/// Prints up to `count` new messages. It waits for an unavailable broker, and reports that time as a gap.
async fn print_subscription(
    client: &Client,
    mut subscription: queen_rpc::Subscription,
    count: Option<usize>,
) -> CliResult {
    let mut left = count.unwrap_or(usize::MAX);
    while left > 0
        && let Some(event) = subscription.next().await
    {
        let Event::Message(queen_rpc::Message { payload: Payload::Json(payload), subject, .. }) =
            event?
        else {
            output::warn("gap: messages may be missing here");
            continue;
        };
        let subject = serde_json::value::to_raw_value(&subject)?;
        client.print(&[("payload".into(), payload), ("subject".into(), subject)].into())?;
        left -= 1;
    }
    Ok(())
}

/// Prints up to `left` messages of a durable queue. It polls for changed partitions and reads them
/// by offset, because a consumer group would delay retention.
fn tail_durable(client: &Client, args: &TailArgs, mut left: usize) -> CliResult {
    #[derive(Deserialize)]
    struct Fetched {
        entries: Vec<Popped>,
    }

    let mut offsets = HashMap::new();
    let mut since = Value::Null;
    while left > 0 {
        let skips_stored = since.is_null() && !args.from_start;
        let mut unread = VecDeque::new();
        for partition in changed_partitions(client, &args.queue, &mut since)? {
            let [start, last] =
                ["logStart", "lastOffset"].map(|key| partition[key].as_i64().unwrap_or(0));
            let offset = offsets.entry(partition["id"].clone()).or_insert(0);
            *offset = if skips_stored { last + 1 } else { start.max(*offset) };
            if *offset <= last {
                unread.push_back((
                    partition["name"].clone(),
                    *offset..last + 1,
                    partition["id"].clone(),
                ));
            }
        }
        while !unread.is_empty() && left > 0 {
            let batch = Vec::from_iter(unread.drain(..unread.len().min(FETCH_PARTITIONS_MAX)));
            let entries = Value::from_iter(batch.iter().map(|(name, range, _)| {
                json!({"queue": args.queue, "partition": name, "offset": range.start})
            }));
            let Fetched { entries } = client.post("fetch", json!({"entries": entries}))?;
            for (index, ((name, mut range, id), Popped { messages })) in
                zip(batch, entries).enumerate()
            {
                messages.iter().take(left).try_for_each(|message| client.print(message))?;
                left = left.saturating_sub(messages.len());
                // The response size limit can leave any entry empty except the first. If the first
                // is empty, its message is unreadable or was just removed, so skip it.
                range.start += messages.len().max(usize::from(index == 0)) as i64;
                offsets.insert(id.clone(), range.start);
                if !range.is_empty() {
                    unread.push_back((name, range, id));
                }
            }
        }
        #[expect(clippy::disallowed_methods, reason = "polls for changed partitions")]
        thread::sleep(TAIL_INTERVAL);
    }
    Ok(())
}

/// Lists the partitions written since the time `since` (all of them if it is null), and sets
/// `since` to the value for the next call.
fn changed_partitions(client: &Client, queue: &str, since: &mut Value) -> CliResult<Vec<Value>> {
    let mut partitions = Vec::new();
    let mut entry = json!({"queue": queue, "since": since.take()});
    loop {
        let page: Value = client.post("partitions/changed", json!({"entries": [entry]}))?;
        if since.is_null() {
            *since = page["safeTime"].clone();
        }
        partitions.extend_from_slice(elements(&page["entries"][0]["partitions"]));
        entry["after"] = page["entries"][0]["next"].clone();
        if entry["after"].is_null() {
            return Ok(partitions);
        }
    }
}

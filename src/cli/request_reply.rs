//! The `request` and `reply` commands: the caller and the worker of a service.
//! `request` uses the HTTP route, and `reply` is a worker on the Rust library.

use std::collections::BTreeMap;

use base64::prelude::{BASE64_STANDARD, Engine};
use queen_rpc::Payload;
use serde::Serialize;
use serde_json::value::RawValue;
use tokio::sync::{mpsc, oneshot};

use super::args::{ReplyArgs, RequestArgs};
use super::bridge::EventData;
use super::client::{Client, broker_error, register};
use super::messages::{Message, field};
use super::{CliError, CliResult, bridge, output};

const INCOMPLETE: &str = "the reply is incomplete";
const SLOTS_REQUIRED: &str = "--http needs --slots: the number of requests that the server can \
    really handle at once, such as its threads, its database connections, or its cores for \
    CPU-bound work. A higher number defeats overload protection";

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct RequestBody<'a> {
    queue: &'a str,
    payload: &'a RawValue,
    timeout_ms: u128,
    wait_for_responder: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    max_wait_ms: Option<u128>,
    #[serde(skip_serializing_if = "Option::is_none")]
    routing_key: Option<&'a str>,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    headers: BTreeMap<&'a str, String>,
}

/// Prints the payload of the reply, or of each part as it arrives. A binary one is a base64 string.
pub(super) fn request(client: &Client, args: &RequestArgs) -> CliResult {
    let mut headers = BTreeMap::<&str, String>::new();
    for (name, value) in &args.headers {
        // As in HTTP, the values of a repeated name form a list.
        let append = |list: &mut String| *list += &format!(", {value}");
        headers.entry(name).and_modify(append).or_insert_with(|| value.clone());
    }
    let body = serde_json::to_string(&RequestBody {
        queue: &args.service,
        payload: &args.payload,
        timeout_ms: args.timeout.as_millis(),
        wait_for_responder: args.wait,
        max_wait_ms: args.max_wait.map(|limit| limit.as_millis()),
        routing_key: args.routing_key.as_deref(),
        headers,
    })?;
    let lines = client.post_for_events("ephemeral/request", body).map_err(|err| match err {
        CliError::Unavailable(text) => {
            CliError::Unavailable(text.replace("set waitForResponder", "use --wait"))
        }
        err => err,
    })?;
    let mut is_error = false;
    for line in lines {
        match line?.split_once(": ") {
            Some(("event", "end")) => return Ok(()),
            Some(("event", name)) => is_error = name == "error",
            Some(("data", error)) if is_error => {
                return Err(broker_error(CliError::Unavailable, error, INCOMPLETE));
            }
            Some(("data", part)) if args.include => {
                output::json_line(serde_json::from_str::<&RawValue>(part)?)?
            }
            Some(("data", part)) => {
                let part: Message = serde_json::from_str(part)?;
                let name = if part.contains_key("bytes") { "bytes" } else { "payload" };
                output::json_line(field(&part, name))?;
            }
            _ => {}
        }
    }
    Err(CliError::Unavailable(format!("the connection has closed ({INCOMPLETE})")))
}

pub(super) fn reply(client: &Client, args: &ReplyArgs) -> CliResult {
    if let Some(url) = &args.http {
        let slots = args.slots.ok_or_else(|| CliError::Usage(SLOTS_REQUIRED.to_owned()))?;
        let event_data = if args.json_events { EventData::Json } else { EventData::Text };
        return client.with_library(async |session| {
            let bridge = bridge::serve(session, &args.service, url, slots.get().into(), event_data);
            until_drained(session, bridge).await
        });
    }
    if args.count == Some(0) {
        return Ok(());
    }
    client.with_session(async |session| until_drained(session, serve(session, args)).await)
}

/// Runs `worker` until it ends, or until its calls have finished after SIGTERM or SIGINT.
async fn until_drained(
    client: &queen_rpc::Client,
    worker: impl Future<Output = CliResult>,
) -> CliResult {
    tokio::select! {
        // Catches the signals before the worker registers.
        biased;
        result = client.run() => Ok(result?),
        result = worker => result,
    }
}

/// Prints the payload of each call as `request` prints a reply, and then replies to it.
async fn serve(client: &queen_rpc::Client, args: &ReplyArgs) -> CliResult {
    let (sender, mut calls) = mpsc::unbounded_channel();
    let handler = move |payload: Payload| {
        let (caller, reply) = oneshot::channel::<Payload>();
        let _ = sender.send((payload, caller));
        reply
    };
    let slots = args.slots.map_or(1, |slots| slots.get().into());
    let service = register(client.serve(&args.service, handler, slots)).await?;
    let mut left = args.count.unwrap_or(usize::MAX);
    while let Some((payload, caller)) = calls.recv().await {
        match &payload {
            Payload::Json(json) => output::json_line(json)?,
            Payload::Bytes(bytes) => output::json_value(&BASE64_STANDARD.encode(bytes).into())?,
        }
        let reply = args.payload.clone().map_or(payload, Payload::Json);
        left -= 1;
        if left == 0 {
            // Closing starts before the reply frees the only slot, so no further call arrives.
            drop(calls);
            let _ = tokio::join!(biased; service.close(), async { caller.send(reply) });
            break;
        }
        let _ = caller.send(reply);
    }
    Ok(())
}

//! The `request` and `reply` commands: request/reply over ephemeral queues.
//! `docs/request-reply.md` describes the JSON envelope that `reply` reads and writes.

use serde_json::{Value, json};

use super::args::{ReplyArgs, RequestArgs};
use super::client::{Client, escape};
use super::messages::{Message, Popped, field};
use super::{CliError, CliResult, output};

const POLL_MS: u128 = 30_000;
/// Added to each reply's TTL. The broker rounds expiry times down to 100 ms, and delivers a
/// message with a TTL of zero only to a consumer that is already waiting.
const TTL_MARGIN_MS: u128 = 100;

/// Prints the payload of the reply, or a binary one as a base64 string.
pub(super) fn request(client: &Client, args: &RequestArgs) -> CliResult {
    let body = format!(
        r#"{{"queue":{},"payload":{},"timeoutMs":{},"waitForResponder":{}}}"#,
        json!(args.queue),
        args.payload,
        args.timeout.as_millis(),
        args.wait
    );
    let reply: Message = client.post("ephemeral/request", body).map_err(|err| match err {
        CliError::Unavailable(text) => {
            CliError::Unavailable(text.replace("set waitForResponder", "use --wait"))
        }
        err => err,
    })?;
    let name = if reply.contains_key("bytes") { "bytes" } else { "payload" };
    output::json_line(field(&reply, name))
}

pub(super) fn reply(client: &Client, args: &ReplyArgs) -> CliResult {
    let mut left = args.count.unwrap_or(usize::MAX);
    while left > 0 {
        let request = receive(client, &args.queue)?.unwrap_or_default();
        let Ok(inbox) = serde_json::from_str::<String>(field(&request, "replyTo").get()) else {
            continue;
        };
        let data = field(&request, "data");
        output::json_line(data)?;
        let reply = format!(
            r#"{{"id":{},"data":{}}}"#,
            field(&request, "id"),
            args.payload.as_deref().unwrap_or(data)
        );
        let timeout_ms =
            field(&request, "timeoutMs").get().parse::<u32>().map_or(POLL_MS, u128::from);
        // An invalid or full inbox affects only this request. Other errors recur in `receive`.
        match send(client, &inbox, &reply, timeout_ms) {
            Ok(()) => left -= 1,
            Err(error) => output::warn(format!("cannot reply to {inbox:?}: {error}")),
        }
    }
    Ok(())
}

fn send(client: &Client, queue: &str, envelope: &str, timeout_ms: u128) -> CliResult {
    let queue = json!(queue);
    let ttl_ms = timeout_ms + TTL_MARGIN_MS;
    client
        .post(
            "ephemeral/push",
            format!(
                r#"{{"queue":{queue},"messages":[{{"payload":{envelope},"ttlMs":{ttl_ms}}}]}}"#
            ),
        )
        .map(drop::<Value>)
}

fn receive(client: &Client, queue: &str) -> CliResult<Option<Message>> {
    let popped: Popped = client.get(&format!(
        "ephemeral/pop?queue={}&autoAck=true&wait=true&timeout={POLL_MS}",
        escape(queue)
    ))?;
    Ok(popped
        .messages
        .first()
        .and_then(|message| serde_json::from_str(field(message, "payload").get()).ok()))
}

//! Turns engine replies into HTTP responses by dispatching to each feature's encoder.

use bytes::BytesMut;

use super::queue::api::{ack, ack_and_pop, configure, extend, pop, push, put_objects};
use super::types::{Autopilot, Command, Reply, TransactionOp};
use super::{dlq, groups, kv, locks, streams, timers, transaction};
use queen_api::write_json::put_json;
use queen_api::{ApiError, ErrorEnvelope, write_json_response};
use queen_http::{ResponseStyle, Written};
use queen_types::RequestError;

/// The parts of a request that the shard keeps for encoding the response, after the command itself
/// has moved to the engine.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum DurableContext {
    Plain,
    Pop {
        autopilot: Option<Autopilot>,
        conflation: Option<bool>,
        waits: bool,
    },
    Kv {
        is_single: bool,
    },
    Timers {
        is_single: bool,
    },
    /// Like `Plain`, but errors use this JSON format.
    Errors(ErrorEnvelope),
}

impl DurableContext {
    pub fn of(command: &Command) -> DurableContext {
        match command {
            Command::Pop(pop) => DurableContext::Pop {
                autopilot: pop
                    .autopilot
                    .then_some(Autopilot { partitions: pop.partitions, batch: pop.batch }),
                conflation: pop.conflation,
                waits: pop.wait_ms.is_some(),
            },
            &Command::Kv { is_single, .. } => DurableContext::Kv { is_single },
            Command::Cycle(_) | Command::Claim(_) => DurableContext::Errors(ErrorEnvelope::Stream),
            Command::Ack(_) | Command::AckAndPop { .. } | Command::Extend(_) => {
                DurableContext::Errors(ErrorEnvelope::Ack)
            }
            Command::Transaction(transaction)
                if transaction.operations.iter().any(|op| matches!(op, TransactionOp::Ack(_))) =>
            {
                DurableContext::Errors(ErrorEnvelope::TransactionWithAck)
            }
            Command::Transaction(_) => DurableContext::Errors(ErrorEnvelope::Transaction),
            Command::Locks(_) => DurableContext::Kv { is_single: false },
            &Command::Timers { is_single, .. } => DurableContext::Timers { is_single },
            _ => DurableContext::Plain,
        }
    }

    pub fn envelope(&self) -> ErrorEnvelope {
        match self {
            DurableContext::Pop { waits: true, .. } => ErrorEnvelope::LongPoll,
            DurableContext::Pop { .. } => ErrorEnvelope::Pop,
            DurableContext::Kv { .. } => ErrorEnvelope::Kv,
            DurableContext::Timers { .. } => ErrorEnvelope::Timers,
            DurableContext::Errors(envelope) => *envelope,
            DurableContext::Plain => ErrorEnvelope::Plain,
        }
    }
}

/// Appends the HTTP response for `reply`.
pub fn put_reply(
    context: &DurableContext,
    reply: &Reply,
    style: ResponseStyle,
    out: &mut BytesMut,
) -> Written {
    match reply {
        Reply::Pushed(outcomes) => {
            write_json_response(201, style, out, |out| put_objects(out, outcomes, push::put_pushed))
        }
        Reply::Popped(popped) => {
            let (autopilot, requested) = match *context {
                DurableContext::Pop { autopilot, conflation, .. } => (autopilot, conflation),
                _ => (None, None),
            };
            pop::write_response(popped, autopilot, requested, style, out)
        }
        Reply::Acked(outcomes) => {
            write_json_response(200, style, out, |out| put_objects(out, outcomes, ack::put_acked))
        }
        Reply::AckedAndPopped(outcomes, _) => write_json_response(200, style, out, |out| {
            ack_and_pop::put_response(out, outcomes, reply.popped())
        }),
        Reply::Transaction(outcome) => write_json_response(200, style, out, |out| {
            put_json(out, &transaction::api::TransactionResponse::new(outcome))
        }),
        Reply::Kv(results) => {
            let is_single = *context == DurableContext::Kv { is_single: true };
            kv::api::response::put_response(results, is_single, style, out)
        }
        Reply::Timers(results) => {
            let is_single = *context == DurableContext::Timers { is_single: true };
            timers::api::schedule::response(results, is_single).write(style, out)
        }
        Reply::Locks(results, _) => locks::api::response(results).write(style, out),
        Reply::Cycle(outcome) => streams::api::cycle::response(outcome).write(style, out),
        Reply::Claimed(outcome) => streams::api::claim::response(outcome).write(style, out),
        Reply::Configured(configured) => configure::response(configured).write(style, out),
        Reply::NoEncryptionKey => ApiError::bad_request(configure::NO_KEY).write(style, out),
        Reply::NoSuchQueue => configure::no_such_queue().write(style, out),
        Reply::Extended(extended) => extend::response(extended).write(style, out),
        Reply::Replayed(outcome) => dlq::api::replay::response(outcome).write(style, out),
        Reply::Unblocked(outcome) => groups::api::unblock::response(*outcome).write(style, out),
        Reply::SpoolReplayed(result) => queen_api::JsonResponse::ok(result).write(style, out),
        Reply::Admin(response) => response.write(style, out),
    }
}

/// Appends the HTTP error response for a rejected command.
pub fn put_error(
    context: &DurableContext,
    err: &RequestError,
    style: ResponseStyle,
    out: &mut BytesMut,
) -> Written {
    ApiError::from(err.clone()).with_envelope(context.envelope()).write(style, out)
}

#[cfg(test)]
mod tests;

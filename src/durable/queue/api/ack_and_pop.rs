//! Decodes `POST /api/v1/ack/next/{queue}`, with which a worker acks messages and pops its next ones,
//! and encodes the response.

use bytes::BytesMut;

use super::validate::path_name;
use super::{ack, pop, put_objects, schema};
use crate::types::{AckOutcome, Command, PopTarget, Popped};
use queen_api::openapi::{Doc, Tag};
use queen_api::write_json::put;
use queen_api::{ApiError, Request, query_values};

/// The parameters of a pop that apply here. The others wait, skip the lease or register a group.
const KEYS: [&str; 5] = ["consumerGroup", "batch", "partitions", "autopilot", "leaseSeconds"];

pub fn ack_and_pop(request: &Request<'_>) -> Result<Command, ApiError> {
    query_values(request.raw_query, KEYS).map_err(ApiError::bad_request)?;
    let target = PopTarget::Queue(path_name(request, "queue")?);
    let pop = pop::decode(Some(target), request.raw_query, 0)?;
    let acks = ack::decode_batch(request.body, Some(&pop.group))?;
    Ok(Command::AckAndPop { acks, pop: Box::new(pop) })
}

pub(crate) fn put_response(out: &mut BytesMut, outcomes: &[AckOutcome], popped: Option<&Popped>) {
    put(out, "{\"results\":");
    put_objects(out, outcomes, ack::put_acked);
    put(out, ",\"messages\":[");
    if let Some(popped) = popped {
        pop::put_messages(out, popped);
    }
    put(out, "]}");
}

pub const DOC: Doc = Doc::new(Tag::Durable, "Acknowledge messages and pop the next")
    .bounds("Those of a batch of acks, and of a pop from a queue that does not wait.")
    .note("The acks default to the group of the pop. An empty `messages` does not show that the queue is empty.")
    .query::<schema::AckAndPopParams>()
    .body::<ack::BatchBody<'_>>()
    .returns::<schema::AckAndPopResponse>();

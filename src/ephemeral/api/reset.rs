//! `POST /api/v1/ephemeral/reset`: drops all messages of a queue but keeps its options.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::{bad_request, queue_name};
use crate::types::Command;
use queen_api::json::required;
use queen_api::openapi::{Doc, Tag};
use queen_api::{JsonResponse, Request};
use queen_types::RequestError;

#[derive(Deserialize, JsonSchema)]
struct ResetBody {
    #[schemars(with = "String", length(min = 1))]
    queue: Option<String>,
}

#[derive(Serialize, JsonSchema)]
struct ResetResponse<'a> {
    queue: &'a str,
    dropped: u64,
}

pub fn decode<'a>(request: &Request<'a>) -> Result<Command<'a>, RequestError> {
    let body: ResetBody = request.json().map_err(bad_request)?;
    queue_name(required(body.queue, "queue")?).map(Command::Reset)
}

pub(super) fn response(queue: &str, dropped: u64) -> JsonResponse {
    JsonResponse::ok(&ResetResponse { queue, dropped })
}

pub const DOC: Doc = Doc::new(Tag::Ephemeral, "Empty an ephemeral queue")
    .bounds("Visits each partition once, a few hundred at a time, between other requests.")
    .body::<ResetBody>()
    .returns::<ResetResponse<'_>>();

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;
    use crate::api::tests::bad_request_text;

    #[test]
    fn requires_queue() {
        let reset = |body| decode(&Request::for_test("", "", body)).map_err(bad_request_text);
        let command = reset(r#"{"queue":"q"}"#).unwrap();
        assert_matches!(command, Command::Reset(queue) if queue.as_str() == "q");
        assert_eq!(reset("{}").unwrap_err(), "queue is required");
        assert_eq!(reset("").unwrap_err(), "a JSON body is required");
    }
}

//! Submits requests to a core and takes their replies, as the request handler does. Every reply
//! goes through the production encoder.

use bytes::BytesMut;
use queen_ephemeral::api::Response;
use queen_ephemeral::types::{Command, Popped, Reply};
use queen_http::ResponseStyle;
use queen_server::{ShardCore, Submission};
use queen_types::{MonoTime, RequestId, TenantId};

use crate::effect_hash;

const STYLE: ResponseStyle = ResponseStyle::PLAIN;

#[derive(Debug)]
pub(crate) struct DeferredReply {
    pub(crate) request_id: RequestId,
    pub(crate) reply: Reply,
}

impl DeferredReply {
    /// Returns the reply to each request, including the followers.
    pub(crate) fn split(self) -> Vec<DeferredReply> {
        if self.request_id.followers == 0 {
            return vec![self];
        }
        let copy = |index| {
            let reply = match &self.reply {
                Reply::Pushed(pushed) => Reply::Pushed(*pushed),
                Reply::Rejected(err) => Reply::Rejected(err.clone()),
                other => panic!("joined pushes got {other:?}"),
            };
            DeferredReply { request_id: self.request_id.nth(index), reply }
        };
        (0..self.request_id.requests()).map(copy).collect()
    }
}

pub(crate) fn submit(
    core: &mut ShardCore,
    now: MonoTime,
    request_id: RequestId,
    tenant: TenantId,
    command: Command<'_>,
) -> Submission<Reply> {
    let submission = core.command(now, request_id, tenant, command).map(check_encoding);
    effect_hash::record_state(core);
    submission
}

/// Takes a core's oldest deferred reply. A cancelled request may or may not have one.
pub(crate) fn next_reply(core: &mut ShardCore) -> Option<DeferredReply> {
    let completion = core.next_completion()?;
    effect_hash::record(&completion.request_id);
    let queen_server::Response::Ephemeral(response) = completion.response else {
        panic!("not an ephemeral response");
    };
    Some(DeferredReply { request_id: completion.request_id, reply: check_encoding(response) })
}

/// Returns the messages that a reply delivers, if any.
pub(crate) fn into_popped(reply: Reply) -> Option<Popped> {
    Response::standalone(reply).ok()?.into_popped()
}

fn check_encoding(response: Response<'_>) -> Reply {
    effect_hash::record(&response);
    if !matches!(response, Response::Gone) {
        let mut http = BytesMut::new();
        response.write(STYLE, &mut http);
        assert!(http.starts_with(b"HTTP/1.1 "), "{http:?}");
    }
    into_reply(response)
}

/// Returns the shard's reply, from which `response` was made.
pub(crate) fn into_reply(response: Response<'_>) -> Reply {
    match response {
        Response::Pushed(pushed) => Reply::Pushed(pushed),
        Response::Popped(popped) => Reply::Popped(popped),
        Response::Next(_) => unreachable!("only the request handler joins two commands"),
        Response::Acked(_, outcomes) => Reply::Acked(outcomes),
        Response::Admin(admin) => admin.1,
        Response::Rejected(err) => Reply::Rejected(err),
        Response::Gone => Reply::Gone,
    }
}

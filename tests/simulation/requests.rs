//! Submits requests to a core and takes their replies, as the request handler does. Every reply
//! goes through the production encoder.

use bytes::BytesMut;
use queen_ephemeral::api::Response;
use queen_ephemeral::types::{Command, Exchange, Reply};
use queen_http::ResponseStyle;
use queen_server::{Outcome, ShardCore};
use queen_types::{MonoTime, RequestId, TenantId};

const STYLE: ResponseStyle =
    ResponseStyle { http_1_0: false, keep_alive: true, head_only: false, cors: false };

#[derive(Debug)]
pub(crate) enum Call<'a> {
    Command(Command<'a>),
    Exchange(Exchange<'a>),
}

#[derive(Debug)]
pub(crate) struct DeferredReply<T = Response<'static>> {
    pub(crate) request_id: RequestId,
    pub(crate) reply: T,
}

impl Call<'_> {
    /// Combines acks, pushes and at most one pop.
    pub(crate) fn exchange<'a>(commands: impl IntoIterator<Item = Command<'a>>) -> Call<'a> {
        let mut exchange = Exchange::default();
        for command in commands {
            match command {
                Command::Ack(ack) => exchange.acks.push(ack),
                Command::Push(push) => exchange.pushes.push(push),
                Command::Pop(pop) => exchange.pop = Some(pop),
                other => panic!("an exchange cannot contain {other:?}"),
            }
        }
        Call::Exchange(exchange)
    }

    pub(crate) fn submit(
        self,
        core: &mut ShardCore,
        now: MonoTime,
        request_id: RequestId,
        tenant: TenantId,
    ) -> Outcome<Response<'static>> {
        let outcome = match self {
            Call::Command(command) => core.command(now, request_id, tenant, command),
            Call::Exchange(exchange) => core.exchange(now, request_id, tenant, exchange, None),
        };
        outcome.map(check_encoding)
    }
}

impl<'a> From<Command<'a>> for Call<'a> {
    fn from(command: Command<'a>) -> Call<'a> {
        Call::Command(command)
    }
}

/// Takes a core's oldest deferred reply. A cancelled request may or may not have one.
pub(crate) fn next_reply(core: &mut ShardCore) -> Option<DeferredReply> {
    let completion = core.next_completion()?;
    let queen_server::Response::Ephemeral(response) = completion.response else {
        panic!("not an ephemeral response");
    };
    Some(DeferredReply { request_id: completion.request_id, reply: check_encoding(response) })
}

/// Returns the shard's reply to each command of a request.
pub(crate) fn parts_of(response: Response<'_>) -> Vec<Reply> {
    let Response::Exchanged(exchanged) = response else {
        return Vec::from_iter(response.into_reply());
    };
    let parts = exchanged.acks.into_iter().chain(exchanged.pushes);
    parts.chain(exchanged.pop).flat_map(parts_of).collect()
}

fn check_encoding(response: Response<'_>) -> Response<'static> {
    // Listings are streamed.
    if !matches!(&response, Response::Admin(admin) if matches!(admin.1, Reply::Queues(_))) {
        let mut http = BytesMut::new();
        response.write(STYLE, &mut http);
        assert!(http.starts_with(b"HTTP/1.1 "), "{http:?}");
    }
    response.into_owned()
}

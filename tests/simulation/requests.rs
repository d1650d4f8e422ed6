//! Submits requests to a core and takes their replies, as the request handler does. Every reply
//! goes through the production encoder, which panics if it lacks the command that it must echo.

use bytes::BytesMut;
use queen::ephemeral::api::write_response;
use queen::ephemeral::types::{Command, Exchange, Exchanged, Popped, Reply};
use queen::http::ResponseStyle;
use queen::server::{ExchangeOutcome, Outcome, ShardCore};
use queen::types::{MonoTime, RequestId, TenantId};

const STYLE: ResponseStyle = ResponseStyle {
    http_1_0: false,
    keep_alive: true,
    head_only: false,
    cors: false,
};

#[derive(Debug)]
pub(crate) enum Call<'a> {
    Command(Command<'a>),
    Exchange(Exchange<'a>),
}

#[derive(Debug)]
pub(crate) enum Submitted {
    Ready(Reply),
    Parked,
    Forwarded,
}

#[derive(Debug)]
pub(crate) struct DeferredReply {
    pub(crate) client: RequestId,
    pub(crate) reply: Reply,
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
        client: RequestId,
        tenant: TenantId,
    ) -> Submitted {
        match self {
            Call::Command(command) => match core.command(now, client, tenant, command) {
                Outcome::Ready { reply, command } => {
                    encode(Some(&command), &reply);
                    Submitted::Ready(reply)
                }
                Outcome::Parked => Submitted::Parked,
                Outcome::Forwarded => Submitted::Forwarded,
            },
            Call::Exchange(exchange) => match core.exchange(now, client, tenant, exchange, None) {
                ExchangeOutcome::Ready(exchanged) => {
                    let reply = exchange_reply(exchanged);
                    encode(None, &reply);
                    Submitted::Ready(reply)
                }
                ExchangeOutcome::Parked => Submitted::Parked,
                ExchangeOutcome::Forwarded => Submitted::Forwarded,
            },
        }
    }
}

impl<'a> From<Command<'a>> for Call<'a> {
    fn from(command: Command<'a>) -> Call<'a> {
        Call::Command(command)
    }
}

impl Submitted {
    pub(crate) fn reply(self) -> Option<Reply> {
        match self {
            Submitted::Ready(reply) => Some(reply),
            Submitted::Parked | Submitted::Forwarded => None,
        }
    }
}

/// Takes a core's oldest deferred reply. A cancelled request may or may not have one.
pub(crate) fn next_reply(core: &mut ShardCore) -> Option<DeferredReply> {
    let completion = core.next_completion()?;
    encode(completion.command.as_ref(), &completion.reply);
    Some(DeferredReply {
        client: completion.client,
        reply: completion.reply,
    })
}

/// Splits the reply to an exchange into those of its commands. Any other reply is the only item.
pub(crate) fn parts_of(reply: Reply) -> Vec<Reply> {
    let Reply::Exchanged(exchanged) = reply else {
        return vec![reply];
    };
    let acks = exchanged.acks.into_iter().map(|(_, reply)| reply);
    acks.chain(exchanged.pushes).chain(exchanged.pop).collect()
}

/// Returns the messages to requeue if the reply has no client.
pub(crate) fn popped_in(reply: Reply) -> Option<Popped> {
    match parts_of(reply).pop()? {
        Reply::Popped(popped) if !popped.messages.is_empty() => Some(popped),
        _ => None,
    }
}

fn exchange_reply(exchanged: Exchanged<'_>) -> Reply {
    let acks = exchanged.acks.into_iter();
    Reply::Exchanged(Box::new(Exchanged {
        acks: acks.map(|(ack, reply)| (ack.into_owned(), reply)).collect(),
        pushes: exchanged.pushes,
        pop: exchanged.pop,
    }))
}

fn encode(command: Option<&Command<'_>>, reply: &Reply) {
    // `Gone` has no response, and listings are streamed.
    if matches!(reply, Reply::Gone | Reply::Queues(_)) {
        return;
    }
    let mut response = BytesMut::new();
    write_response(command, reply, STYLE, &mut response);
    assert!(response.starts_with(b"HTTP/1.1 "), "{response:?}");
}

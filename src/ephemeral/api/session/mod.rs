//! The frames of a session, as docs/sessions.md specifies them. `decode` reads those of the client,
//! and `encode` writes those of the broker.

mod decode;
pub mod encode;
pub mod failed_call;

pub use decode::{MalformedMessage, decode, decode_forwarded};

use std::borrow::Cow;

use crate::types::{CallFailure, Command, Pop};
use queen_api::openapi::{Doc, Tag};
use queen_types::RequestError;

pub const DOC: Doc = Doc {
    status: 101,
    note: "A WebSocket handshake. The session needs a write-only token, which may follow the handshake.",
    bounds: "A message has at most `QUEEN_MAX_BODY_BYTES`, 1,000 frames, and 10,000 messages and \
             acks. A session has at most 16,384 subscriptions, which count as overhead, and 64 MiB \
             of unsent replies.",
    ..Doc::new(Tag::Ephemeral, "Open a session")
};

/// A frame from the client.
#[derive(Debug)]
pub struct Frame<'a> {
    pub echo: Echo<'a>,
    pub operation: Result<Operation<'a>, RequestError>,
}

/// The parts of a frame that are needed to encode its result.
#[derive(Clone, Debug, Default)]
pub struct Echo<'a> {
    /// The frame's id, as JSON.
    id: Option<Cow<'a, str>>,
    /// The queue of a push, which is repeated if it fails.
    queue: Option<Cow<'a, str>>,
    /// The result is sent even if the operation succeeds.
    pub wants_success: bool,
}

#[derive(Debug)]
pub enum Operation<'a> {
    Connect {
        token: Option<String>,
        tenant: Option<String>,
    },
    Renew {
        token: String,
    },
    /// A push, an ack, or a listing of members.
    Command(Command<'a>),
    Subscribe {
        subscription: u64,
        pop: Pop<'a>,
        credit: u32,
    },
    Credit {
        subscription: u64,
        credit: u32,
    },
    Unsubscribe {
        subscription: u64,
    },
    Ping,
}

impl Frame<'_> {
    /// Copies what is borrowed from the message.
    pub fn into_owned(self) -> Frame<'static> {
        Frame { echo: self.echo.into_owned(), operation: self.operation.map(Operation::into_owned) }
    }
}

impl<'a> From<&'a CallFailure> for Echo<'a> {
    fn from(failure: &'a CallFailure) -> Echo<'a> {
        let id = Some(Cow::Borrowed(&*failure.id));
        Echo { id, queue: Some(Cow::Borrowed(&*failure.queue)), wants_success: false }
    }
}

impl Echo<'_> {
    pub fn into_owned(self) -> Echo<'static> {
        let owned = |text: Cow<'_, str>| Cow::Owned(text.into_owned());
        Echo { id: self.id.map(owned), queue: self.queue.map(owned), ..self }
    }
}

impl Operation<'_> {
    fn into_owned(self) -> Operation<'static> {
        match self {
            Operation::Connect { token, tenant } => Operation::Connect { token, tenant },
            Operation::Renew { token } => Operation::Renew { token },
            Operation::Command(command) => Operation::Command(command.into_owned()),
            Operation::Subscribe { subscription, pop, credit } => {
                Operation::Subscribe { subscription, pop: pop.into_owned(), credit }
            }
            Operation::Credit { subscription, credit } => {
                Operation::Credit { subscription, credit }
            }
            Operation::Unsubscribe { subscription } => Operation::Unsubscribe { subscription },
            Operation::Ping => Operation::Ping,
        }
    }
}

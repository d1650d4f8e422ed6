//! Joins a shard's reply with the parts of its command that the response echoes, and encodes it.

use bytes::BytesMut;

use super::{ack, configure, delete, delete_group, depth, exchange, members, pop, push, reset};
use crate::types::{AckItem, AckOutcome, Command, Popped, Pushed, Reply};
use queen_api::{ApiError, JsonResponse, write_json_response};
use queen_http::ResponseStyle;
use queen_types::{GroupName, RequestError};

/// The encoding of [`Response::Gone`]. It passes between brokers, and never reaches a client.
pub const NO_RESPONSE: &[u8] = b"HTTP/1.1 499 \r\n\r\n";

/// Sorting and encoding a row of a depth report costs about as much as copying this many bytes.
const DEPTH_ROW_COST_BYTES: usize = 1_024;

/// The result of an ephemeral request, with everything that is needed to encode it.
#[derive(Debug)]
pub enum Response<'a> {
    Pushed(Pushed),
    Popped(Popped),
    /// The acks of the request, and one outcome for each.
    Acked(Vec<AckItem<'a>>, Vec<AckOutcome>),
    Exchanged(Box<Exchanged<'a>>),
    /// A command that manages or inspects a queue, and its reply.
    Admin(Box<(Command<'a>, Reply)>),
    Rejected(RequestError),
    /// No response is sent: the request was cancelled, or is a long poll that ended empty because
    /// its client half-closed.
    Gone,
}

/// The results of the sub-requests of an exchange, in request order.
#[derive(Debug)]
pub struct Exchanged<'a> {
    pub acks: Vec<Response<'a>>,
    pub pushes: Vec<Response<'a>>,
    pub pop: Option<Response<'a>>,
}

impl<'a> Response<'a> {
    /// Joins `reply` with the command that it belongs to.
    #[inline(always)]
    pub fn new(command: Command<'a>, reply: Reply) -> Response<'a> {
        match (Response::standalone(reply), command) {
            (Ok(response), _) => response,
            (Err(Reply::Acked(outcomes)), Command::Ack(ack)) => Response::Acked(ack.acks, outcomes),
            (Err(reply), command) => Response::Admin(Box::new((command, reply))),
        }
    }

    /// Converts a reply whose response echoes nothing.
    ///
    /// # Errors
    /// Returns any other reply. Such a reply delivers no messages, so it is safe to discard.
    #[inline(always)]
    pub fn standalone(reply: Reply) -> Result<Response<'a>, Reply> {
        match reply {
            Reply::Pushed(pushed) => Ok(Response::Pushed(pushed)),
            Reply::Popped(popped) => Ok(Response::Popped(popped)),
            Reply::Rejected(err) => Ok(Response::Rejected(err)),
            Reply::Gone => Ok(Response::Gone),
            reply => Err(reply),
        }
    }

    /// Returns the shard's reply, or `None` for an exchange, which has several.
    pub fn into_reply(self) -> Option<Reply> {
        Some(match self {
            Response::Pushed(pushed) => Reply::Pushed(pushed),
            Response::Popped(popped) => Reply::Popped(popped),
            Response::Acked(_, outcomes) => Reply::Acked(outcomes),
            Response::Exchanged(_) => return None,
            Response::Admin(admin) => admin.1,
            Response::Rejected(err) => Reply::Rejected(err),
            Response::Gone => Reply::Gone,
        })
    }

    /// Copies what is borrowed from the request.
    pub fn into_owned(self) -> Response<'static> {
        let all_owned =
            |all: Vec<Response<'_>>| all.into_iter().map(Response::into_owned).collect();
        match self {
            Response::Pushed(pushed) => Response::Pushed(pushed),
            Response::Popped(popped) => Response::Popped(popped),
            Response::Acked(acks, outcomes) => {
                let acks = acks.into_iter().map(AckItem::into_owned).collect();
                Response::Acked(acks, outcomes)
            }
            Response::Exchanged(exchanged) => Response::Exchanged(Box::new(Exchanged {
                acks: all_owned(exchanged.acks),
                pushes: all_owned(exchanged.pushes),
                pop: exchanged.pop.map(Response::into_owned),
            })),
            Response::Admin(admin) => {
                let (command, reply) = *admin;
                Response::Admin(Box::new((command.into_owned(), reply)))
            }
            Response::Rejected(err) => Response::Rejected(err),
            Response::Gone => Response::Gone,
        }
    }

    /// Returns the messages that the response delivers, if any.
    #[inline(always)]
    pub fn into_popped(self) -> Option<Popped> {
        let pop = match self {
            Response::Exchanged(exchanged) => exchanged.pop?,
            response => response,
        };
        match pop {
            Response::Popped(popped) if !popped.messages.is_empty() => Some(popped),
            _ => None,
        }
    }

    /// Estimates the cost of [`Self::write`], in bytes copied.
    #[inline(always)]
    pub fn cost_bytes(&self) -> usize {
        match self {
            Response::Popped(popped) => popped.charge.bytes(),
            Response::Acked(acks, _) => acks.iter().map(|item| item.id.len()).sum(),
            Response::Exchanged(exchanged) => exchanged.cost_bytes(),
            Response::Admin(admin) => match &admin.1 {
                Reply::Depth(depth) => depth.partitions.len() * DEPTH_ROW_COST_BYTES,
                Reply::Members(page) => page.charge.bytes(),
                _ => 0,
            },
            Response::Pushed(_) | Response::Rejected(_) | Response::Gone => 0,
        }
    }

    /// Appends the HTTP response. Listings are streamed by [`super::listing::Listing`] instead.
    pub fn write(&self, style: ResponseStyle, out: &mut BytesMut) {
        match self {
            Response::Pushed(pushed) => {
                write_json_response(201, style, out, |out| push::write_body(pushed, out));
            }
            Response::Popped(popped) => {
                write_json_response(200, style, out, |out| pop::write_body(popped, out));
            }
            Response::Acked(acks, outcomes) => {
                write_json_response(200, style, out, |out| ack::write_body(acks, outcomes, out));
            }
            Response::Exchanged(exchanged) => exchange::write_response(exchanged, style, out),
            Response::Admin(admin) => admin_response(&admin.0, &admin.1).write(style, out),
            Response::Rejected(err) => ApiError::from(err.clone()).write(style, out),
            Response::Gone => out.extend_from_slice(NO_RESPONSE),
        }
    }
}

impl Exchanged<'_> {
    fn cost_bytes(&self) -> usize {
        let responses = self.acks.iter().chain(&self.pop);
        responses.map(Response::cost_bytes).sum()
    }
}

fn admin_response(command: &Command<'_>, reply: &Reply) -> JsonResponse {
    match (command, reply) {
        (Command::Configure(command), Reply::Configured { effective, durable }) => {
            configure::response(command, effective, *durable)
        }
        (Command::Reset(queue), Reply::Reset { dropped }) => {
            reset::response(queue.as_str(), *dropped)
        }
        (Command::Delete(queue), Reply::Deleted { deleted, declared }) => {
            delete::response(queue.as_str(), *deleted, *declared)
        }
        (Command::DeleteGroup { queue, group }, Reply::GroupDeleted { deleted }) => {
            delete_group::response(queue.as_str(), group.as_str(), *deleted)
        }
        (Command::Depth { queue, group }, Reply::Depth(depth)) => {
            depth::response(queue.as_str(), group.as_ref().map(GroupName::as_str), depth)
        }
        (Command::Members(list), Reply::Members(page)) => members::response(list, page),
        _ => unreachable!("the shard's reply does not match its command"),
    }
}

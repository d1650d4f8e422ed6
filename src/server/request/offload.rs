//! Decodes expensive requests and encodes large responses on a core's offload threads, so that this
//! work does not delay the core's other connections.

use std::io;
use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use memchr::memmem;

use super::delivery::{UnsentDelivery, popped_in};
use super::forwarding::{
    self, DecodedPayload, LeaderRequest, RELAY_STYLE, Split, has_remote_queue,
};
use super::handler::{Handled, RequestHandler};
use crate::api::{ApiError, BodyBytes, Request};
use crate::durable::api::DurableContext;
use crate::durable::types::Reply as DurableReply;
use crate::ephemeral::api::write_response;
use crate::ephemeral::types::{Ack, Command, Exchange, Exchanged, Pop, Push, Reply};
use crate::http::{FieldSlots, Framing};
use crate::limits::{NAME_BYTES_MAX, UNBUDGETED_BYTES};
use crate::net::{CallOutcome, Decoded, parse_again};
use crate::runtime::{self, OffloadThread};
use crate::server::core::frame::WorkerReply;
use crate::server::routing::router::{Call, Routed};
use crate::types::{Charge, RESPONSE_BUDGET_FULL, RequestId};

/// Larger bodies are decoded on an offload thread.
pub(crate) const INLINE_BODY_BYTES_MAX: usize = 256 * 1024;

/// Larger responses are encoded on an offload thread. This limit is higher than the one for bodies,
/// because encoding is mostly copying.
pub(crate) const INLINE_RESPONSE_BYTES_MAX: usize = 2 << 20;
/// Sorting and encoding a row of a depth report costs about as much as copying this many bytes.
const DEPTH_ROW_COST_BYTES: usize = 1_024;
/// Estimated size of the result for one pushed or acknowledged message, excluding echoed names.
const RESULT_BYTES: usize = 160;
/// Error messages are truncated to this size, because they can quote the input.
const ERROR_BYTES_MAX: usize = 4_096;

/// Largest job for the short-job thread. Decoding this many bytes takes up to 30 ms.
const SHORT_JOB_BYTES_MAX: usize = 4 << 20;

/// Two threads, so that a short job never waits for a long one.
#[derive(Debug)]
pub struct OffloadThreads {
    short_jobs: OffloadThread,
    long_jobs: OffloadThread,
}

impl OffloadThreads {
    pub(crate) fn start(core: u16) -> io::Result<OffloadThreads> {
        Ok(OffloadThreads {
            short_jobs: OffloadThread::start(format!("offload-{core}-s"))?,
            long_jobs: OffloadThread::start(format!("offload-{core}-l"))?,
        })
    }

    fn for_bytes(&self, bytes: usize) -> &OffloadThread {
        if bytes <= SHORT_JOB_BYTES_MAX {
            &self.short_jobs
        } else {
            &self.long_jobs
        }
    }
}

/// A request that an offload thread has decoded.
pub(crate) enum Prepared {
    Local(Result<Call<'static>, ApiError>),
    /// Encoded for the brokers that own its ephemeral queues.
    Owners(Split<'static>),
    /// Encoded for the leader.
    Leader(LeaderRequest),
}

/// Estimates the cost of encoding an ephemeral reply, in bytes copied.
#[inline]
pub(crate) fn reply_cost(command: Option<&Command<'_>>, reply: &Reply) -> usize {
    match (reply, command) {
        (Reply::Popped(popped), _) => popped.charge.bytes(),
        (Reply::Acked(_), Some(Command::Ack(ack))) => {
            ack.acks.iter().map(|item| item.id.len()).sum()
        }
        (Reply::Exchanged(exchanged), _) => exchange_cost(exchanged),
        (Reply::Depth(depth), _) => depth.partitions.len() * DEPTH_ROW_COST_BYTES,
        _ => 0,
    }
}

pub(crate) fn exchange_cost(exchanged: &Exchanged<'_>) -> usize {
    let acks = exchanged
        .acks
        .iter()
        .map(|(ack, reply)| reply_cost(Some(ack), reply));
    acks.sum::<usize>()
        + exchanged
            .pop
            .as_ref()
            .map_or(0, |pop| reply_cost(None, pop))
}

pub(crate) fn worker_reply_bytes(reply: &WorkerReply) -> usize {
    match reply {
        WorkerReply::Json(response) => response.body.len(),
        WorkerReply::Durable(reply) => match reply {
            DurableReply::Popped(popped) => popped.charge.bytes(),
            DurableReply::Pushed(outcomes) => outcomes
                .iter()
                .map(|push| RESULT_BYTES + push.queue.len() + push.transaction_id.len())
                .sum(),
            DurableReply::Acked(outcomes) => outcomes
                .iter()
                .map(|ack| RESULT_BYTES + ack.transaction_id.len())
                .sum(),
            DurableReply::Transaction(outcome) => {
                outcome.result.as_ref().map_or(0, Vec::len) * (RESULT_BYTES + NAME_BYTES_MAX)
            }
            _ => 0,
        },
        WorkerReply::Rejected(_) => 0,
    }
}

fn shorten(mut err: ApiError) -> ApiError {
    err.message = err.message[..err.message.floor_char_boundary(ERROR_BYTES_MAX)].to_owned();
    err
}

/// Whether decoding the body could delay the core's other clients.
#[inline]
pub(crate) fn is_expensive(path: &[u8], body: &[u8]) -> bool {
    // Compressed timer payloads are expanded for validation. Their key may be written with escapes.
    let may_be_compressed = || {
        [b"Zstd", b"\\u00"]
            .iter()
            .any(|text| memmem::find(body, *text).is_some())
    };
    let has_timers = path.starts_with(b"/api/v1/timers") || path == b"/api/v1/transaction";
    body.len() > INLINE_BODY_BYTES_MAX || (has_timers && may_be_compressed())
}

impl RequestHandler {
    /// Decodes a client's request on an offload thread. Returns a [`Prepared`], or `None` if the
    /// request does not reach a handler.
    pub(crate) async fn decode_off_core(&self, head: Vec<u8>, body: Bytes) -> Decoded {
        let mut slots = Box::<FieldSlots>::default();
        let (route, tenant, principal) = match self
            .router
            .route(&parse_again(&head, &mut slots), BodyBytes::borrowed(b""))
        {
            Ok(Routed::Matched(route, request)) => (route, request.tenant, request.principal),
            _ => return None,
        };
        let (registry, pop_default_timeout_ms) = (
            Arc::clone(&self.registry),
            self.router.pop_default_timeout_ms,
        );
        let is_follower = self.forwarder(tenant).is_active();
        let thread = self.offload.for_bytes(body.len());
        let decode = move || {
            let head = parse_again(&head, &mut slots);
            let request = Request {
                tenant,
                principal,
                pattern: route.pattern,
                raw_path: head.path,
                raw_query: head.query.unwrap_or_default(),
                body: match head.framing {
                    // Do not share this maximum-size buffer: a stored message would keep it alive.
                    Framing::Chunked => BodyBytes::borrowed(&body),
                    _ => BodyBytes::owned(&body),
                },
                pop_default_timeout_ms,
                head: Some(&head),
            };
            match route
                .decode(&request, |tenant| registry.admits(tenant))
                .map(Call::into_owned)
            {
                Ok(call) if has_remote_queue(&registry, tenant, &call) => {
                    Split::new(&registry, route, &request, call)
                        .map_or_else(|err| Prepared::Local(Err(err.into())), Prepared::Owners)
                }
                Ok(call @ (Call::Durable(_) | Call::Query(..))) if is_follower => {
                    Prepared::Leader(LeaderRequest::new(route, &request, call))
                }
                call => Prepared::Local(call.map_err(shorten)),
            }
        };
        Some(Box::new(thread.run(decode).await))
    }

    /// Decodes a request from another broker on an offload thread.
    pub(crate) async fn decode_forwarded_off_core(&self, payload: Bytes) -> DecodedPayload {
        let registry = Arc::clone(&self.registry);
        self.offload
            .for_bytes(payload.len())
            .run(move || {
                forwarding::decode(&registry, &payload)
                    .map(|(tenant, call)| (tenant, call.into_owned()))
            })
            .await
    }

    /// Runs `respond`, which writes `bytes`, and adds them to `written_bytes`. Once that total is
    /// too high, large responses are deferred to later iterations of the event loop: a single push
    /// can complete the long polls of thousands of groups.
    #[inline]
    pub(crate) fn pace(
        &self,
        written_bytes: &mut usize,
        bytes: usize,
        respond: impl FnOnce(&RequestHandler) + 'static,
    ) {
        if bytes <= UNBUDGETED_BYTES || *written_bytes <= INLINE_RESPONSE_BYTES_MAX {
            *written_bytes += bytes;
            return respond(self);
        }
        self.run_in_turn(respond);
    }

    /// Runs `work` later. Each iteration of the event loop runs one such call.
    pub(crate) fn run_in_turn(&self, work: impl FnOnce(&RequestHandler) + 'static) {
        let connections = self.connections.clone();
        runtime::spawn(async move {
            let handler = connections.service();
            handler.deliveries.take_turn().await;
            work(handler);
            handler.finish_iteration();
        });
    }

    /// Runs `encode` on an offload thread and sends the response that it returns, which must be in
    /// [`RELAY_STYLE`]. Meanwhile `bytes` count against the response budget. `delivery` runs on
    /// this core, and converts the other value that `encode` returns.
    pub(crate) fn respond_off_core<T: Send + 'static>(
        &self,
        client: RequestId,
        bytes: usize,
        encode: impl FnOnce() -> (Bytes, T) + Send + 'static,
        delivery: impl FnOnce(T) -> Option<UnsentDelivery> + 'static,
    ) {
        let charge = self.connections.budgets().responses.charge(bytes);
        self.encode_off_core(client, bytes, charge, encode, delivery);
    }

    fn encode_off_core<T: Send + 'static>(
        &self,
        client: RequestId,
        cost_bytes: usize,
        charge: Charge,
        encode: impl FnOnce() -> (Bytes, T) + Send + 'static,
        delivery: impl FnOnce(T) -> Option<UnsentDelivery> + 'static,
    ) {
        let connections = self.connections.clone();
        runtime::spawn(async move {
            let handler = connections.service();
            let (http, reply) = handler.offload.for_bytes(cost_bytes).run(encode).await;
            handler.respond_encoded(client, http, delivery(reply));
            drop(charge);
            handler.finish_iteration();
        });
    }

    #[cold]
    pub(crate) fn reply_off_core(
        &self,
        client: RequestId,
        command: Option<Command<'_>>,
        reply: Reply,
    ) -> Handled {
        let cost_bytes = reply_cost(command.as_ref(), &reply);
        let command = command.map(Command::into_owned);
        let encode = move || {
            let mut out = BytesMut::new();
            write_response(command.as_ref(), &reply, RELAY_STYLE, &mut out);
            (out.freeze(), popped_in(reply))
        };
        // Popped messages and depth reports already count against the response budget.
        self.encode_off_core(client, cost_bytes, Charge::NONE, encode, |popped| {
            popped.map(UnsentDelivery::from)
        });
        CallOutcome::Forwarded
    }

    #[cold]
    pub(crate) fn reply_to_exchange_off_core(
        &self,
        client: RequestId,
        Exchanged { acks, pushes, pop }: Exchanged<'_>,
    ) -> Handled {
        let acks = acks
            .into_iter()
            .map(|(ack, reply)| (ack.into_owned(), reply))
            .collect();
        self.reply_off_core(
            client,
            None,
            Reply::Exchanged(Box::new(Exchanged { acks, pushes, pop })),
        )
    }

    /// Responds with a worker's reply, which is encoded on an offload thread if it is large.
    pub(crate) fn respond_for_worker(
        &self,
        client: RequestId,
        context: DurableContext,
        mut reply: WorkerReply,
    ) {
        // Only queries have large replies of this kind, and they change nothing.
        if let WorkerReply::Json(response) = &reply
            && response.body.len()
                > self
                    .connections
                    .budgets()
                    .responses
                    .allowed_bytes_for(client.peer())
        {
            reply = WorkerReply::Rejected(RESPONSE_BUDGET_FULL);
        }
        let bytes = worker_reply_bytes(&reply);
        if bytes <= INLINE_RESPONSE_BYTES_MAX {
            return self.respond(client, reply.lease_id(), |style, out| {
                reply.write(&context, style, out)
            });
        }
        let encode = move || {
            let mut out = BytesMut::with_capacity(bytes);
            reply.write(&context, RELAY_STYLE, &mut out);
            (out.freeze(), reply.lease_id())
        };
        self.respond_off_core(client, bytes, encode, UnsentDelivery::from_lease);
    }
}

impl Call<'_> {
    pub(crate) fn into_owned(self) -> Call<'static> {
        match self {
            Call::Ephemeral(command) => Call::Ephemeral(command.into_owned()),
            Call::Exchange(Exchange { acks, pushes, pop }) => Call::Exchange(Exchange {
                acks: acks.into_iter().map(Ack::into_owned).collect(),
                pushes: pushes.into_iter().map(Push::into_owned).collect(),
                pop: pop.map(Pop::into_owned),
            }),
            Call::Listing(listing) => Call::Listing(listing),
            Call::Durable(command) => Call::Durable(command),
            Call::Query(query, envelope) => Call::Query(query, envelope),
            Call::Policies(request) => Call::Policies(request),
            Call::Grants(op) => Call::Grants(op),
            Call::System(handler) => Call::System(handler),
            Call::Local(handler) => Call::Local(handler),
            Call::SetEnabled(switches) => Call::SetEnabled(switches),
            Call::Asset(asset) => Call::Asset(asset),
            Call::PeerLink => Call::PeerLink,
        }
    }
}

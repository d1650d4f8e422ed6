//! Serves the requests that other brokers forward to this core.
//!
//! Each gets a [`RequestId`] for which `is_forwarded` is true, and then takes the same path as a
//! local request. It is never forwarded again.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::io;
use std::rc::Rc;
use std::sync::Arc;

use hashbrown::HashMap;
use uuid::Uuid;

use super::frame::{self, Frame, PeerRequest, PeerResponse};
use super::link::{CHUNK_BYTES, Link};
use super::timing::{DRAIN_POLL_INTERVAL, DRAIN_TIMEOUT_MS};
use super::view::PeerStatus;
use super::{Cluster, Handshake, Host, LeaderError, LinkEvent, host};
use queen_runtime::{self as runtime, Stream};
use queen_types::{RequestId, TenantId};

/// The links that peers have opened to one core.
pub struct Inbound {
    core: u16,
    cluster: Arc<Cluster>,
    host: Rc<dyn Host>,
    /// Keyed by a number that identifies the link, and is the `generation` of its [`RequestId`]s.
    peers: RefCell<HashMap<u64, Rc<Peer>>>,
    next_link: Cell<u64>,
    /// The number of links, including those whose handshake is in progress.
    accepted: Cell<usize>,
    /// The latest announcement of shutdown, which new links receive too.
    shutdown_frame: RefCell<Option<Frame>>,
}

/// One inbound link and its unfinished requests.
struct Peer {
    link: Rc<Link>,
    in_flight: RefCell<InFlight>,
    /// By client connection: a request that another thread is decoding, and those that follow it.
    backlogs: RefCell<HashMap<u32, VecDeque<(RequestId, PeerRequest)>>>,
    /// By lease id, until the peer has delivered the ephemeral messages.
    requeues: RefCell<HashMap<Uuid, Requeue>>,
}

type Requeue = Box<dyn FnOnce(DeliveryFailure)>;

/// Why a peer has not confirmed that a response reached its client.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DeliveryFailure {
    NotDelivered,
    /// The link closed after the response was sent.
    OutcomeUnknown,
}

/// The unfinished requests of one link.
///
/// The host knows each by a number that is never reused. The peer's id is not suitable, because
/// the peer could use it again while the host is still working on a cancelled request.
#[derive(Default)]
struct InFlight {
    by_number: HashMap<u64, InboundRequest>,
    numbers_by_id: HashMap<u64, u64>,
    last_number: u64,
}

struct InboundRequest {
    id: u64,
    tenant: Option<TenantId>,
    is_half_closed: bool,
}

impl InFlight {
    /// Returns the request's number, or `None` if `id` is already in flight.
    fn insert(&mut self, id: u64, tenant: Option<TenantId>) -> Option<u64> {
        self.last_number += 1;
        self.numbers_by_id.try_insert(id, self.last_number).ok()?;
        let request = InboundRequest { id, tenant, is_half_closed: false };
        self.by_number.insert(self.last_number, request);
        Some(self.last_number)
    }

    fn complete(&mut self, number: u64) -> Option<InboundRequest> {
        let request = self.by_number.remove(&number)?;
        self.numbers_by_id.remove(&request.id);
        Some(request)
    }

    /// Removes a request and returns its number.
    fn cancel(&mut self, id: u64) -> Option<u64> {
        let number = self.numbers_by_id.remove(&id)?;
        self.by_number.remove(&number);
        Some(number)
    }

    /// Marks a request as half-closed and returns its number.
    fn half_close(&mut self, id: u64) -> Option<u64> {
        let number = *self.numbers_by_id.get(&id)?;
        self.by_number.get_mut(&number)?.is_half_closed = true;
        Some(number)
    }

    fn contains(&self, number: u64) -> bool {
        self.by_number.contains_key(&number)
    }

    fn is_half_closed(&self, number: u64) -> bool {
        let request = self.by_number.get(&number);
        request.is_some_and(|request| request.is_half_closed)
    }
}

impl Peer {
    fn new(link: Rc<Link>) -> Rc<Peer> {
        Rc::new(Peer {
            link,
            in_flight: RefCell::default(),
            backlogs: RefCell::default(),
            requeues: RefCell::default(),
        })
    }

    async fn execute_backlog(self: Rc<Self>, connection: u32, host: Rc<dyn Host>) {
        let next = || self.backlogs.borrow_mut().get_mut(&connection)?.pop_front();
        while let Some((request_id, request)) = next() {
            let is_awaited = || self.in_flight.borrow().contains(request_id.request);
            let decoded = match host.prepare(&request) {
                Some(preparation) if is_awaited() => preparation.await,
                _ => None,
            };
            if is_awaited() {
                host.execute(request_id, &request, decoded);
            }
            if self.in_flight.borrow().is_half_closed(request_id.request) {
                host.on_half_close(request_id);
            }
        }
        self.backlogs.borrow_mut().remove(&connection);
    }
}

impl Inbound {
    pub fn new(core: u16, cluster: Arc<Cluster>, host: Rc<dyn Host>) -> Rc<Inbound> {
        Rc::new(Inbound {
            core,
            cluster,
            host,
            peers: RefCell::default(),
            next_link: Cell::new(0),
            accepted: Cell::new(0),
            shutdown_frame: RefCell::new(None),
        })
    }

    /// Completes the handshake on `socket` and serves the peer in a new task, which keeps `guard`.
    pub fn accept(
        self: &Rc<Self>,
        socket: Stream,
        handshake: Handshake,
        guard: impl Sized + 'static,
    ) {
        let inbound = Rc::clone(self);
        self.accepted.update(|count| count + 1);
        runtime::spawn(async move {
            if let Err(error) = inbound.serve(socket, handshake).await {
                tracing::debug!(%error, "peer handshake failed");
            }
            drop(guard);
            inbound.accepted.update(|count| count - 1);
        });
    }

    /// The [`Host::tenant`] of an unfinished request.
    pub fn tenant(&self, request_id: RequestId) -> Option<TenantId> {
        let peer = Rc::clone(self.peers.borrow().get(&request_id.generation)?);
        peer.in_flight.borrow().by_number.get(&request_id.request)?.tenant
    }

    /// Sends the response to a forwarded request. Returns `false` if it is no longer awaited.
    pub fn respond(&self, request_id: RequestId, response: PeerResponse) -> bool {
        self.complete(request_id, |id| Frame::Response { id, response })
    }

    /// Registers `requeue` to run unless the lease that [`Self::respond`] has just sent is delivered.
    pub fn on_release(
        &self,
        request_id: RequestId,
        lease_id: Uuid,
        requeue: impl FnOnce(DeliveryFailure) + 'static,
    ) {
        self.peers.borrow()[&request_id.generation]
            .requeues
            .borrow_mut()
            .insert(lease_id, Box::new(requeue));
    }

    /// Returns a request to its sender for rerouting. It must not have been executed.
    pub fn reject(&self, request_id: RequestId) {
        self.complete(request_id, |id| Frame::Rejected { id });
    }

    /// Asks the peers to send no more requests. The host must reject those that still arrive.
    pub fn stop(&self) {
        self.announce(Frame::Stopping);
    }

    /// Asks the peers to disconnect, and waits for that. If this side closed the links, a peer could
    /// not tell whether the requests it had just sent were executed.
    pub async fn close(&self) {
        self.announce(Frame::GoAway);
        let deadline = runtime::now().after_ms(DRAIN_TIMEOUT_MS);
        while self.accepted.get() > 0 && runtime::now() < deadline {
            runtime::sleep(DRAIN_POLL_INTERVAL).await;
        }
    }

    fn announce(&self, frame: Frame) {
        for peer in self.peers.borrow().values() {
            peer.link.send(&frame);
        }
        self.shutdown_frame.replace(Some(frame));
    }

    fn complete(&self, request_id: RequestId, frame_for: impl FnOnce(u64) -> Frame) -> bool {
        if let Some(peer) = self.peers.borrow().get(&request_id.generation)
            && let Some(InboundRequest { id, tenant, .. }) =
                peer.in_flight.borrow_mut().complete(request_id.request)
            && peer.link.is_open()
        {
            let frame = frame_for(id);
            if let Frame::Response { response, .. } = &frame
                && response.lease_id.is_some()
                && response.http.bytes() > CHUNK_BYTES
            {
                peer.link.send(&Frame::Announce { id });
            }
            peer.link.respond(tenant, &frame);
            return true;
        }
        false
    }

    async fn serve(self: &Rc<Self>, socket: Stream, handshake: Handshake) -> io::Result<()> {
        let dialer = handshake.dialer;
        let link = Link::new(socket, self.host.budgets(), dialer)?;
        handshake.accept(link.stream()).await?;
        let peer = Peer::new(link);
        let generation = dialer.link_generation(self.next_link.replace(self.next_link.get() + 1));
        self.peers.borrow_mut().insert(generation, Rc::clone(&peer));
        if let Some(frame) = &*self.shutdown_frame.borrow() {
            peer.link.send(frame);
        }

        self.cluster.exclusion().on_link_accepted();
        peer.link.reports_on.get_or_init(|| Arc::clone(&self.cluster));
        let inbound = Rc::clone(self);
        let on_unresponsive = move || inbound.return_long_polls(generation);
        peer.link.on_unresponsive.get_or_init(|| Box::new(on_unresponsive));
        let id = host::open_link(&peer.link, None, &*self.host);
        let on_frame = |frame| match frame {
            Frame::Message { fields, body } => host::receive(&*self.host, id, fields, body),
            frame => self.on_frame(&peer, generation, frame),
        };
        let reason = peer.link.run(on_frame).await;
        tracing::debug!(reason, "inbound peer link closed");

        self.peers.borrow_mut().remove(&generation);
        for number in peer.in_flight.take().by_number.into_keys() {
            self.host.cancel(RequestId::forwarded(self.core, generation, number));
        }
        for lease_id in peer.link.take_unsent_leases() {
            self.release(&peer, lease_id);
        }
        for requeue in peer.requeues.take().into_values() {
            requeue(DeliveryFailure::OutcomeUnknown);
        }
        self.host.on_link_event(LinkEvent::Closed(id));
        Ok(())
    }

    /// Rejects the long polls of a link that may be broken. The messages that they took would stay
    /// leased, or be lost with `autoAck`, although other consumers can receive them.
    fn return_long_polls(&self, generation: u64) {
        let Some(peer) = self.peers.borrow().get(&generation).cloned() else { return };
        let numbers = Vec::from_iter(peer.in_flight.borrow().by_number.keys().copied());
        for number in numbers {
            let request_id = RequestId::forwarded(self.core, generation, number);
            if self.host.is_long_poll(request_id) {
                self.reject(request_id);
                self.host.cancel(request_id);
            }
        }
    }

    fn release(&self, peer: &Peer, lease_id: Uuid) {
        let requeue = peer.requeues.borrow_mut().remove(&lease_id);
        match requeue {
            Some(requeue) => requeue(DeliveryFailure::NotDelivered),
            None => self.host.release(lease_id),
        }
    }

    fn execute_in_order(&self, peer: &Rc<Peer>, request_id: RequestId, request: PeerRequest) {
        let connection = request.connection;
        if let Some(backlog) = peer.backlogs.borrow_mut().get_mut(&connection) {
            return backlog.push_back((request_id, request));
        }
        if self.host.prepare(&request).is_none() {
            return self.host.execute(request_id, &request, None);
        }
        peer.backlogs.borrow_mut().insert(connection, [(request_id, request)].into());
        runtime::spawn(Rc::clone(peer).execute_backlog(connection, Rc::clone(&self.host)));
    }

    fn on_frame(&self, peer: &Rc<Peer>, generation: u64, frame: Frame) -> io::Result<()> {
        let request_id = |number| RequestId::forwarded(self.core, generation, number);
        match frame {
            Frame::Request { id, request } => {
                let tenant = self.host.tenant(&request.payload);
                let Some(number) = peer.in_flight.borrow_mut().insert(id, tenant) else {
                    return Err(frame::protocol_error());
                };
                if peer.link.is_congested(tenant, 0) {
                    // Large responses are limited by the response budget instead.
                    self.host.fail(request_id(number), &request.payload, LeaderError::Overloaded);
                } else {
                    self.execute_in_order(peer, request_id(number), request);
                }
            }
            Frame::Cancel { id } => {
                let cancelled = peer.in_flight.borrow_mut().cancel(id);
                if let Some(number) = cancelled {
                    self.host.cancel(request_id(number));
                    peer.link.send(&Frame::Rejected { id });
                }
            }
            Frame::HalfClose { id } => {
                let half_closed = peer.in_flight.borrow_mut().half_close(id);
                if let Some(number) = half_closed {
                    self.host.on_half_close(request_id(number));
                }
            }
            Frame::Ping(_) => {}
            Frame::GetView => {
                let state = self.cluster.state();
                let json = serde_json::to_vec(&PeerStatus {
                    view: state.view.as_deref().cloned(),
                    spool_reports: state.spool_reports.clone(),
                })?;
                peer.link.send(&Frame::View(json.into()));
            }
            Frame::Release { lease_id } => self.release(peer, lease_id),
            Frame::Delivered { lease_id } => {
                peer.requeues.borrow_mut().remove(&lease_id);
            }
            _ => return Err(frame::protocol_error()),
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::net::{TcpListener, TcpStream};

    use super::*;
    use crate::{Decoded, Preparation};
    use queen_runtime::{IoChoice, Notify};
    use queen_types::{BufferBudgets, LogGroup, LogGroups, PeerSlot};

    /// Decodes a request that has a payload until its connection's entry in `decoded` is notified.
    #[derive(Default)]
    struct FakeHost {
        decoded: Rc<[Notify; 3]>,
        executed: RefCell<Vec<u64>>,
    }

    impl FakeHost {
        /// Lets the other tasks run, and returns the requests executed since the last call.
        async fn take_executed(&self) -> Vec<u64> {
            for _ in 0..10 {
                runtime::yield_now().await;
            }
            self.executed.take()
        }
    }

    impl Host for FakeHost {
        fn execute(&self, request_id: RequestId, request: &PeerRequest, decoded: Decoded) {
            assert_eq!(decoded.is_none(), request.payload.is_empty());
            self.executed.borrow_mut().push(request_id.request);
        }

        fn prepare(&self, request: &PeerRequest) -> Option<Preparation> {
            request.payload.first()?;
            let decoded = Rc::clone(&self.decoded);
            let connection = request.connection as usize;
            Some(Box::pin(async move {
                decoded[connection].notified().await;
                Some(Box::new(()) as _)
            }))
        }

        fn cancel(&self, _: RequestId) {}
        fn on_half_close(&self, _: RequestId) {}
        fn release(&self, _: Uuid) {}
        fn on_leader_response(&self, _: RequestId, _: PeerResponse) {}
        fn fail(&self, _: RequestId, _: &[u8], _: LeaderError) {}

        fn budgets(&self) -> BufferBudgets {
            BufferBudgets::default()
        }

        fn has_unannounced_push(&self, _: LogGroup, _: &[u64]) -> bool {
            false
        }
    }

    /// Returns an `Inbound` with one link, of generation 0, and the listener that keeps it open.
    fn connect(host: &Rc<FakeHost>) -> (Rc<Inbound>, Rc<Peer>, TcpListener) {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let socket = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        let stream = Stream::from_std(socket).unwrap();
        let peer = Peer::new(Link::new(stream, host.budgets(), PeerSlot::of(1)).unwrap());
        let cluster = Arc::new(Cluster::new(String::new(), LogGroups(1)));
        let inbound = Inbound::new(0, cluster, Rc::clone(host) as _);
        inbound.peers.borrow_mut().insert(0, Rc::clone(&peer));
        (inbound, peer, listener)
    }

    #[test]
    fn late_response_does_not_complete_a_request_that_reuses_the_id() {
        let test = async {
            let host = Rc::default();
            let (inbound, peer, _listener) = connect(&host);
            let request = || Frame::Request {
                id: 7,
                request: PeerRequest { payload: "".into(), waited_ms: 0, connection: 0 },
            };
            for frame in [request(), Frame::Cancel { id: 7 }, request()] {
                inbound.on_frame(&peer, 0, frame).unwrap();
            }

            let respond = |number| {
                let response = PeerResponse::with_body(b"", None);
                inbound.respond(RequestId::forwarded(0, 0, number), response)
            };
            let executed = host.take_executed().await;
            assert!(!respond(executed[0]));
            assert!(respond(executed[1]));
        };
        runtime::run(IoChoice::Epoll, |_| test).unwrap();
    }

    #[test]
    fn decoding_delays_only_its_own_connection() {
        let test = async {
            let host = Rc::default();
            let (inbound, peer, _listener) = connect(&host);
            let receive = |id, connection, payload: &'static str| {
                let request = PeerRequest { payload: payload.into(), waited_ms: 0, connection };
                inbound.on_frame(&peer, 0, Frame::Request { id, request }).unwrap();
            };

            receive(1, 0, "large");
            receive(2, 1, "large");
            assert!(host.take_executed().await.is_empty());
            receive(3, 0, "");
            receive(4, 1, "");
            receive(5, 2, "");
            assert_eq!(host.take_executed().await, [5]);

            host.decoded[0].notify();
            assert_eq!(host.take_executed().await, [1, 3]);

            inbound.on_frame(&peer, 0, Frame::Cancel { id: 2 }).unwrap();
            host.decoded[1].notify();
            assert_eq!(host.take_executed().await, [4]);
            assert!(peer.backlogs.borrow().is_empty());
        };
        runtime::run(IoChoice::Epoll, |_| test).unwrap();
    }
}

//! A link that this core has opened to another broker, and the requests in flight on it.

use std::cell::{Cell, RefCell};
use std::rc::{Rc, Weak};
use std::sync::{Arc, mpsc};
use std::time::Duration;
use std::{io, thread};

use hashbrown::{HashMap, HashSet};
use uuid::Uuid;

use super::CONNECT_TIMEOUT;
use super::frame::{self, Frame, PeerRequest, PeerResponse};
use super::handshake;
use super::link::Link;
use super::view::{Member, View};
use crate::runtime::{self, Notifier, WakeReceiver};
use crate::types::{BufferBudgets, MonoTime, PeerSlot, RequestId};

/// How long a retired link waits for outstanding responses.
const RETIRE_TIMEOUT: Duration = Duration::from_secs(3);

/// How long overdue long polls are left running after messages have arrived for a cancelled one. If
/// each retry were cancelled too, a slow link would deliver nothing.
const OVERRUN_PERIOD_MS: u64 = 30_000;

/// The result of sending a request.
pub(super) enum ForwardOutcome {
    Responded(PeerResponse),
    /// The peer did not execute the request.
    Rejected,
    /// The link closed first, for the given reason.
    Unknown(String),
}

/// Ephemeral messages popped from another broker that have not been written to the client yet.
/// Dropping this confirms their delivery to that broker.
#[derive(Debug)]
pub struct RemoteDelivery {
    link: Weak<Link>,
    lease_id: Uuid,
}

impl RemoteDelivery {
    /// Asks the broker that owns the queue to requeue the messages.
    pub fn release(mut self) {
        if let Some(link) = std::mem::take(&mut self.link).upgrade() {
            link.send(&Frame::Release {
                lease_id: self.lease_id,
            });
        }
    }
}

impl Drop for RemoteDelivery {
    fn drop(&mut self) {
        if let Some(link) = self.link.upgrade() {
            link.send_later(&Frame::Delivered {
                lease_id: self.lease_id,
            });
        }
    }
}

pub(super) struct Outbound {
    pub(super) peer: Member,
    link: Rc<Link>,
    /// Maps a request's id on the link to its local id.
    in_flight: RefCell<HashMap<u64, RequestId>>,
    /// Unconfirmed cancellations. Each may still get a response with messages to release.
    cancelled: RefCell<HashSet<u64>>,
    /// Requests whose large responses are on their way.
    announced: RefCell<HashSet<u64>>,
    /// See [`OVERRUN_PERIOD_MS`].
    may_overrun_until: Cell<MonoTime>,
    /// The link takes no new requests, and closes when those in flight are complete.
    retired: Cell<bool>,
}

impl Outbound {
    /// Connects to `peer`. Name resolution blocks, so dialing runs on a temporary thread.
    pub(super) async fn connect(
        peer: Member,
        view: Arc<View>,
        budgets: BufferBudgets,
    ) -> io::Result<Rc<Outbound>> {
        let (notifier, socket) = Notifier::pair()?;
        let done = WakeReceiver::new(socket)?;
        let (sender, result) = mpsc::channel();
        let target = peer.clone();
        thread::Builder::new()
            .name("peer-dial".into())
            .spawn(move || {
                let _ = sender.send(handshake::dial(&target, &view, CONNECT_TIMEOUT));
                notifier.wake();
            })?;
        done.wait().await?;
        let socket = result.try_recv().map_err(io::Error::other)??;
        Ok(Rc::new(Outbound {
            link: Link::new(socket.into_stream()?, budgets, PeerSlot::of(peer.number))?,
            peer,
            in_flight: RefCell::default(),
            cancelled: RefCell::default(),
            announced: RefCell::default(),
            may_overrun_until: Cell::default(),
            retired: Cell::new(false),
        }))
    }

    pub(super) fn is_open(&self) -> bool {
        self.link.is_open()
    }

    pub(super) fn accepts_requests(&self) -> bool {
        self.link.is_open() && !self.retired.get()
    }

    pub(super) fn is_congested(&self, bytes: usize) -> bool {
        self.link.is_congested(bytes)
    }

    /// Sends a request under an `id` that is not in flight on this link.
    pub(super) fn send(&self, id: u64, request_id: RequestId, request: PeerRequest) {
        self.in_flight.borrow_mut().insert(id, request_id);
        self.link
            .send_ordered(request_id.connection, &Frame::Request { id, request });
    }

    /// Cancels a request. No outcome is reported for it.
    pub(super) fn cancel(&self, id: u64) {
        if let Some(request_id) = self.in_flight.borrow_mut().remove(&id) {
            self.link
                .send_ordered(request_id.connection, &Frame::Cancel { id });
            self.cancelled.borrow_mut().insert(id);
        }
    }

    pub(super) fn half_close(&self, id: u64) {
        if let Some(request_id) = self.in_flight.borrow().get(&id) {
            self.link
                .send_ordered(request_id.connection, &Frame::HalfClose { id });
        }
    }

    /// Whether to cancel an overdue long poll. The request must have been sent completely. Unless
    /// the link has stalled, it must also be safe to cancel, with no messages expected for it.
    pub(super) fn should_cancel(&self, id: u64, is_safe_to_cancel: bool, now: MonoTime) -> bool {
        let expects_messages =
            self.announced.borrow().contains(&id) || now < self.may_overrun_until.get();
        let is_sent = |request_id: &RequestId| !self.link.is_sending(request_id.connection);
        (self.link.is_stalled(now) || (is_safe_to_cancel && !expects_messages))
            && self.in_flight.borrow().get(&id).is_some_and(is_sent)
    }

    pub(super) fn delivery(&self, lease_id: Uuid) -> RemoteDelivery {
        RemoteDelivery {
            link: Rc::downgrade(&self.link),
            lease_id,
        }
    }

    pub(super) fn release(&self, lease_id: Uuid) {
        self.link.send(&Frame::Release { lease_id });
    }

    /// Stops accepting requests, and closes the link when those in flight are complete.
    pub(super) fn retire(&self) {
        if self.retired.replace(true) {
            return;
        }
        self.close_if_drained();
        let link = Rc::downgrade(&self.link);
        runtime::spawn(async move {
            runtime::sleep(RETIRE_TIMEOUT).await;
            if let Some(link) = link.upgrade() {
                link.close("the peer is no longer serving");
            }
        });
    }

    /// Runs until the link closes, reporting one outcome per request.
    pub(super) async fn run(&self, report: impl Fn(RequestId, ForwardOutcome)) {
        let reason = self.link.run(|frame| self.on_frame(frame, &report)).await;
        tracing::debug!(
            peer = self.peer.address,
            reason,
            "outbound peer link closed"
        );
        for request_id in self.in_flight.take().into_values() {
            report(request_id, ForwardOutcome::Unknown(reason.clone()));
        }
    }

    fn on_frame(&self, frame: Frame, report: impl Fn(RequestId, ForwardOutcome)) -> io::Result<()> {
        match frame {
            Frame::Response { id, response } => match (self.take(id), response.lease_id) {
                (Some(request_id), _) => report(request_id, ForwardOutcome::Responded(response)),
                (None, Some(lease_id)) => {
                    self.may_overrun_until
                        .set(runtime::now().after_ms(OVERRUN_PERIOD_MS));
                    self.release(lease_id);
                }
                (None, None) => {}
            },
            Frame::Rejected { id } => {
                if let Some(request_id) = self.take(id) {
                    report(request_id, ForwardOutcome::Rejected);
                }
            }
            Frame::Announce { id } => drop(self.announced.borrow_mut().insert(id)),
            Frame::GoAway => self.retire(),
            _ => return Err(frame::protocol_error()),
        }
        self.close_if_drained();
        Ok(())
    }

    fn take(&self, id: u64) -> Option<RequestId> {
        self.cancelled.borrow_mut().remove(&id);
        self.announced.borrow_mut().remove(&id);
        self.in_flight.borrow_mut().remove(&id)
    }

    fn close_if_drained(&self) {
        if self.retired.get()
            && self.in_flight.borrow().is_empty()
            && self.cancelled.borrow().is_empty()
        {
            self.link.close_after_flush();
        }
    }
}

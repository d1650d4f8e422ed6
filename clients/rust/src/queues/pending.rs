//! The requests that have no outcome yet: when each is sent, on which session, and whether again.
//!
//! A request first waits while the [`RequestLimit`] is reached. It is then sent if there is a session,
//! and no earlier request to the same route and queue is waiting. Otherwise it joins their
//! [`Backlog`]. Two further rules keep pushes in order:
//!
//! - The next session is used only when the earlier one has answered its pushes and acks, or has
//!   ended. Those that it has not executed are then in their backlogs.
//! - After a temporary rejection, the oldest push of a backlog is sent alone until it is accepted.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use foldhash::HashMap;
use tokio::sync::oneshot;
use tokio::time::Instant;

use super::limit::{REQUESTS_MAX, RequestLimit};
use super::route::{Failure, Route, RouteRequest, RouteResponse, failure_of};
use crate::Error;
use crate::connector::{Backoff, Connector};
use crate::data::{CANCEL_REQUEST, Frame, Header, NEEDS_RECEIPT, REQUEST};
use crate::outbox::Outgoing;
use crate::session::{Session, Shared};
use crate::waiting_lists::ServiceKey;

/// With less time than this, another attempt would only turn a known outcome into an unknown one.
const RETRY_TIME_MIN: Duration = Duration::from_millis(250);
/// A broker that stops without peers ends its long polls itself, and a message that it delivers
/// meanwhile could not be popped again. Polls that remain after this time move to the next session.
const POLL_MOVE_DELAY: Duration = Duration::from_millis(250);

pub(super) type Outcome = Result<RouteResponse, Error>;

struct Entry {
    /// Orders the requests. The id of the frames is its low half.
    sequence: u64,
    request: RouteRequest,
    sent: Option<Sent>,
    /// The request's deadline, or earlier for a long poll that moves to another session.
    expires_at: Instant,
    backoff: Backoff,
    caller: oneshot::Sender<Outcome>,
}

struct Sent {
    session: Arc<Session>,
    /// In the session's outbox.
    position: u64,
}

impl Sent {
    /// Returns false if the broker may have received the frame.
    fn withdraw(&self) -> bool {
        self.session.0.state().outbox.withdraw(self.position)
    }
}

type BacklogKey = (Route, ServiceKey);

impl Entry {
    fn backlog_key(&self) -> BacklogKey {
        (self.request.route, self.request.queue)
    }

    fn is_write(&self) -> bool {
        self.request.route != Route::Pop
    }
}

/// The waiting requests to one route and queue.
#[derive(Default)]
struct Backlog {
    sequences: BTreeSet<u64>,
    resume_at: Option<Instant>,
    /// Only the oldest request is sent, and it stays in `sequences` meanwhile.
    is_probing: bool,
    last_rejection: Option<String>,
}

pub(super) struct Pending {
    connector: Arc<Connector>,
    entries: HashMap<u32, Entry>,
    backlogs: HashMap<BacklogKey, Backlog>,
    limit: RequestLimit,
    last_sequence: u64,
    /// The session for new requests.
    session: Option<Arc<Session>>,
    /// Why there is none.
    connect_error: Option<String>,
    /// The pushes and acks that are sent. All are on one session.
    unanswered_writes: usize,
    /// No entry expires earlier, so one timer serves all requests.
    next_expiry: Option<Instant>,
}

impl Pending {
    pub(super) fn new(connector: Arc<Connector>) -> Pending {
        Pending {
            connector,
            entries: HashMap::default(),
            backlogs: HashMap::default(),
            limit: RequestLimit::default(),
            last_sequence: 0,
            session: None,
            connect_error: None,
            unanswered_writes: 0,
            next_expiry: None,
        }
    }

    pub(super) fn has_backlog(&self) -> bool {
        !self.backlogs.is_empty()
    }

    /// Returns the connector if it is time to open a session.
    pub(super) fn connector_if_needed(&self) -> Option<Arc<Connector>> {
        let is_needed = self.has_backlog() && self.session.is_none() && self.unanswered_writes == 0;
        is_needed.then(|| Arc::clone(&self.connector))
    }

    pub(super) fn session(&self) -> Option<Arc<Session>> {
        self.session.clone()
    }

    pub(super) fn next_expiry(&self) -> Option<Instant> {
        self.next_expiry
    }

    /// Starts a request, and returns its id.
    pub(super) fn add(&mut self, request: RouteRequest, caller: oneshot::Sender<Outcome>) -> u32 {
        self.last_sequence += 1;
        while self.entries.contains_key(&(self.last_sequence as u32)) {
            self.last_sequence += 1;
        }
        let (sequence, expires_at) = (self.last_sequence, request.deadline);
        self.wake_by(expires_at);
        let backoff = Backoff::default();
        self.start(Entry { sequence, request, sent: None, expires_at, backoff, caller });
        sequence as u32
    }

    fn wake_by(&mut self, time: Instant) {
        self.next_expiry = Some(self.next_expiry.map_or(time, |next_expiry| next_expiry.min(time)));
    }

    /// The limit comes first, so that the pushes in a backlog are older than those that wait for a slot.
    fn start(&mut self, entry: Entry) {
        if entry.request.needs_slot && self.limit.is_reached() {
            self.limit.waiting.insert(entry.sequence);
            self.entries.insert(entry.sequence as u32, entry);
        } else if self.backlogs.contains_key(&entry.backlog_key()) {
            self.defer(entry);
        } else {
            self.send(entry);
        }
    }

    /// Must follow each change that can free a slot, so that no new request overtakes a waiting one.
    pub(super) fn fill_slots(&mut self) {
        while let Some(sequence) = self.limit.next_to_start() {
            let (entry, _) = self.take(sequence as u32).expect("the entry exists");
            self.start(entry);
        }
    }

    fn send(&mut self, mut entry: Entry) {
        let Some(session) = self.session.clone() else {
            self.defer(entry);
            return;
        };
        let header = Header { kind: REQUEST, id: entry.sequence as u32, ..Header::default() };
        let frame = Outgoing::data(header, entry.request.content());
        let mut state = session.0.state();
        if state.is_retired {
            drop(state);
            self.session = None;
            self.defer(entry);
            return;
        }
        let queued = state.outbox.check(&frame).map(|()| session.0.push(&mut state, frame));
        drop(state);
        match queued {
            Ok(position) => {
                self.unanswered_writes += usize::from(entry.is_write());
                self.limit.used_slots += usize::from(entry.request.needs_slot);
                entry.sent = Some(Sent { session, position });
                entry.expires_at = entry.request.deadline;
                self.entries.insert(header.id, entry);
            }
            Err(error) => self.finish(entry, Err(error)),
        }
    }

    fn defer(&mut self, entry: Entry) -> &mut Backlog {
        let backlog = self.backlogs.entry(entry.backlog_key()).or_default();
        backlog.sequences.insert(entry.sequence);
        self.entries.insert(entry.sequence as u32, entry);
        backlog
    }

    /// Removes an entry, which must then be deferred or finished.
    fn take(&mut self, id: u32) -> Option<(Entry, Option<Sent>)> {
        let mut entry = self.entries.remove(&id)?;
        let sent = entry.sent.take();
        if sent.is_some() {
            self.unanswered_writes -= usize::from(entry.is_write());
            self.limit.used_slots -= usize::from(entry.request.needs_slot);
            entry.expires_at = entry.request.deadline;
        } else {
            self.limit.waiting.remove(&entry.sequence);
        }
        Some((entry, sent))
    }

    fn finish(&mut self, entry: Entry, outcome: Outcome) {
        let key = entry.backlog_key();
        if let Some(backlog) = self.backlogs.get_mut(&key)
            && backlog.sequences.remove(&entry.sequence)
        {
            backlog.is_probing &= outcome.is_err();
            if backlog.sequences.is_empty() {
                self.backlogs.remove(&key);
            }
        }
        let _ = entry.caller.send(outcome);
    }

    /// Defers a request that was sent and not executed, unless its caller has left.
    fn repeat(&mut self, entry: Entry) -> Option<&mut Backlog> {
        if entry.caller.is_closed() {
            self.finish(entry, Err(Error::Cancelled));
            return None;
        }
        Some(self.defer(entry))
    }

    /// Repeats a request on the next session. A long poll that finds none ends without messages.
    fn move_to_next_session(&mut self, mut entry: Entry) {
        if let Some(wait_until) = entry.request.wait_until {
            entry.expires_at = entry.expires_at.min(wait_until);
            self.wake_by(entry.expires_at);
        }
        self.repeat(entry);
    }

    pub(super) fn on_response(&mut self, response: Frame, origin: &Arc<Shared>) {
        // A long poll keeps its id when it moves, and the earlier session may still respond.
        let sent = self.entries.get(&response.header.id).and_then(|entry| entry.sent.as_ref());
        if !sent.is_some_and(|sent| Arc::ptr_eq(&sent.session.0, origin)) {
            return;
        }
        let Some((entry, Some(Sent { session, .. }))) = self.take(response.header.id) else {
            return;
        };
        // A stopping broker ends its long polls early.
        let was_cut_short = |end| {
            let is_empty = response.header.flags & NEEDS_RECEIPT == 0;
            is_empty && session.0.state().is_retired && Instant::now() < end
        };
        match failure_of(&response) {
            None if entry.request.wait_until.is_some_and(was_cut_short) => {
                self.move_to_next_session(entry);
            }
            None => self.finish(entry, Ok(RouteResponse::new(response, session))),
            Some(Failure { error, is_outage }) => {
                if is_outage {
                    self.fail_over(&session);
                }
                match error {
                    Error::Unavailable(reason) => self.back_off(entry, reason),
                    error => self.finish(entry, Err(error)),
                }
            }
        }
    }

    fn fail_over(&mut self, session: &Session) {
        if self.connector.fail_over(session) {
            self.on_session_retired();
        }
    }

    fn back_off(&mut self, mut entry: Entry, reason: String) {
        let resume_at = entry.backoff.next_attempt();
        let is_push = entry.request.route == Route::Push;
        if resume_at + RETRY_TIME_MIN > entry.request.deadline {
            self.finish(entry, Err(Error::Unavailable(reason)));
        } else if let Some(backlog) = self.repeat(entry) {
            backlog.resume_at = backlog.resume_at.max(Some(resume_at));
            backlog.is_probing = is_push;
            backlog.last_rejection = Some(reason);
        }
    }

    /// The caller has left. A write that the broker may have received stays until its response,
    /// because later ones must not overtake it.
    pub(super) fn cancel(&mut self, id: u32) {
        let Some(entry) = self.entries.get(&id) else { return };
        if !entry.is_write() || entry.sent.as_ref().is_none_or(Sent::withdraw) {
            self.abandon(id, "cancelled");
        }
    }

    /// Like [`Pending::take`], but withdraws the frame, or else cancels a pop. Returns the session if
    /// the broker may have received the request.
    fn recall(&mut self, id: u32) -> (Entry, Option<Arc<Session>>) {
        let (entry, sent) = self.take(id).expect("the entry exists");
        let session = sent.filter(|sent| !sent.withdraw()).map(|sent| sent.session);
        if let Some(session) = session.as_ref().filter(|_| !entry.is_write()) {
            session.0.send(Outgoing::empty(CANCEL_REQUEST, id));
        }
        (entry, session)
    }

    /// Fails a request without a response. If the broker may have received it, `reason` applies and
    /// the session is returned.
    fn abandon(&mut self, id: u32, reason: &str) -> Option<Arc<Session>> {
        let (entry, session) = self.recall(id);
        let error = if session.is_some() {
            Error::OutcomeUnknown(reason.to_owned())
        } else if entry.request.needs_slot && self.limit.is_reached() {
            Error::Unavailable(format!("not sent, because {REQUESTS_MAX} requests are in progress"))
        } else {
            let backlog = self.backlogs.get(&entry.backlog_key());
            let rejection = backlog.and_then(|backlog| backlog.last_rejection.as_deref());
            let reason = self.connect_error.as_deref().or(rejection);
            Error::Unavailable(reason.unwrap_or("the request was not sent in time").to_owned())
        };
        self.finish(entry, Err(error));
        session
    }

    pub(super) fn abandon_all(&mut self, reason: &str) {
        for id in self.ids_where(|_| true) {
            self.abandon(id, reason);
        }
        self.next_expiry = None;
    }

    fn ids_where(&self, is_wanted: impl Fn(&Entry) -> bool) -> Vec<u32> {
        self.entries.iter().filter(|(_, entry)| is_wanted(entry)).map(|(id, _)| *id).collect()
    }

    /// Takes the result of an attempt to connect, which [`Pending::connector_if_needed`] has called for.
    pub(super) fn on_connected(&mut self, result: Result<Arc<Session>, Error>) {
        match result {
            Ok(session) => {
                (self.session, self.connect_error) = (Some(session), None);
                self.on_session_retired();
            }
            Err(Error::Unavailable(reason)) => self.connect_error = Some(reason),
            Err(error) => {
                for id in self.ids_where(|entry| entry.sent.is_none()) {
                    let (entry, _) = self.take(id).expect("the entry exists");
                    self.finish(entry, Err(error.clone()));
                }
            }
        }
    }

    pub(super) fn on_session_retired(&mut self) {
        self.session.take_if(|session| session.0.state().is_retired);
        let move_at = Instant::now() + POLL_MOVE_DELAY;
        let is_retired = |sent: &Sent| sent.session.0.state().is_retired;
        let must_move = |entry: &Entry| {
            entry.request.wait_until.is_some() && entry.sent.as_ref().is_some_and(is_retired)
        };
        for id in self.ids_where(must_move) {
            self.entries.entry(id).and_modify(|it| it.expires_at = it.expires_at.min(move_at));
            self.wake_by(move_at);
        }
    }

    pub(super) fn on_session_closed(&mut self, reason: &str) {
        let is_lost = |sent: &Sent| sent.session.0.state().is_closed;
        for id in self.ids_where(|entry| entry.sent.as_ref().is_some_and(is_lost)) {
            let (entry, sent) = self.take(id).expect("the entry exists");
            if sent.is_some_and(|sent| sent.withdraw() || sent.session.0.state().is_drained) {
                self.move_to_next_session(entry);
            } else {
                self.finish(entry, Err(Error::OutcomeUnknown(reason.to_owned())));
            }
        }
    }

    fn expire(&mut self, id: u32) {
        let Entry { expires_at, request, .. } = &self.entries[&id];
        if *expires_at == request.deadline {
            if let Some(session) = self.abandon(id, "no response before the timeout") {
                self.fail_over(&session);
            }
            return;
        }
        let was_sent = self.entries[&id].sent.is_some();
        let (poll, _) = self.recall(id);
        if was_sent {
            self.move_to_next_session(poll);
        } else {
            self.finish(poll, Ok(RouteResponse::without_messages()));
        }
    }

    /// Handles the entries that have expired, and sends those that are due. Returns when to call it
    /// again, or `None` if no request is left.
    pub(super) fn advance(&mut self, now: Instant) -> Option<Instant> {
        if self.next_expiry? <= now {
            for id in self.ids_where(|entry| entry.expires_at <= now) {
                self.expire(id);
            }
            self.next_expiry = self.entries.values().map(|entry| entry.expires_at).min();
        }
        if self.session.is_some() {
            self.send_backlogs(now);
        }
        self.fill_slots();
        let backoffs = self.backlogs.values().filter_map(|backlog| backlog.resume_at);
        backoffs.filter(|resume_at| *resume_at > now).chain(self.next_expiry).min()
    }

    fn send_backlogs(&mut self, now: Instant) {
        let mut due = Vec::<u64>::new();
        self.backlogs.retain(|_, backlog| {
            if backlog.resume_at > Some(now) {
                return true;
            }
            let count = if backlog.is_probing { 1 } else { usize::MAX };
            due.extend(backlog.sequences.iter().take(count));
            backlog.is_probing
        });
        due.sort_unstable();
        for id in due.into_iter().map(|sequence| sequence as u32) {
            if self.entries[&id].sent.is_none() {
                let (entry, _) = self.take(id).expect("the entry exists");
                // A probe stays in its backlog, so it cannot wait for a slot. There is one per queue.
                if self.backlogs.contains_key(&entry.backlog_key()) {
                    self.send(entry);
                } else {
                    self.start(entry);
                }
            }
        }
    }
}

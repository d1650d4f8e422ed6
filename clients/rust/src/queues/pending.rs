//! The requests that have no outcome yet: when each is sent, on which session, and whether again.
//!
//! A request is sent at once if there is a session, and no earlier request to the same route and
//! queue is waiting. Otherwise it joins their [`Backlog`]. Two further rules keep pushes in order:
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

use super::route::{Route, RouteRequest, RouteResponse, error_of};
use crate::Error;
use crate::connector::Backoff;
use crate::data::{CANCEL_REQUEST, Frame, Header, NEEDS_RECEIPT, REQUEST};
use crate::outbox::Outgoing;
use crate::session::Session;
use crate::waiting_lists::ServiceKey;

/// With less time than this, another attempt would only turn a known outcome into an unknown one.
const RETRY_TIME_MIN: Duration = Duration::from_millis(250);

pub(super) type Outcome = Result<RouteResponse, Error>;

struct Entry {
    /// Orders the requests. The id of the frames is its low half.
    sequence: u64,
    request: RouteRequest,
    sent: Option<Sent>,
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

#[derive(Default)]
pub(super) struct Pending {
    entries: HashMap<u32, Entry>,
    backlogs: HashMap<BacklogKey, Backlog>,
    last_sequence: u64,
    /// The session for new requests.
    session: Option<Arc<Session>>,
    /// Why there is none.
    connect_error: Option<String>,
    /// The pushes and acks that are sent. All are on one session.
    unanswered_writes: usize,
    /// No deadline is earlier, so one timer serves all requests.
    next_expiry: Option<Instant>,
}

impl Pending {
    pub(super) fn has_backlog(&self) -> bool {
        !self.backlogs.is_empty()
    }

    pub(super) fn needs_session(&self) -> bool {
        self.has_backlog() && self.session.is_none() && self.unanswered_writes == 0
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
        if self.next_expiry.is_none_or(|next_expiry| request.deadline < next_expiry) {
            self.next_expiry = Some(request.deadline);
        }
        let sequence = self.last_sequence;
        let entry = Entry { sequence, request, sent: None, backoff: Backoff::default(), caller };
        if self.backlogs.contains_key(&entry.backlog_key()) {
            self.defer(entry);
        } else {
            self.send(entry);
        }
        sequence as u32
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
                entry.sent = Some(Sent { session, position });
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
        self.unanswered_writes -= usize::from(sent.is_some() && entry.is_write());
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

    pub(super) fn on_response(&mut self, response: Frame) {
        let Some((entry, sent)) = self.take(response.header.id) else { return };
        let Some(Sent { session, .. }) = sent else {
            // Only a faulty broker answers twice.
            self.defer(entry);
            return;
        };
        // A stopping broker ends its long polls early.
        let was_cut_short = |end| {
            let is_empty = response.header.flags & NEEDS_RECEIPT == 0;
            is_empty && session.0.state().is_retired && Instant::now() < end
        };
        match error_of(&response) {
            None if entry.request.wait_until.is_some_and(was_cut_short) => _ = self.repeat(entry),
            None => self.finish(entry, Ok(RouteResponse::new(response, session))),
            Some(Error::Unavailable(reason)) => self.back_off(entry, reason),
            Some(error) => self.finish(entry, Err(error)),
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

    /// Fails a request without a response. `reason` applies if the broker may have received it.
    fn abandon(&mut self, id: u32, reason: &str) {
        let Some((entry, sent)) = self.take(id) else { return };
        let error = if let Some(Sent { session, .. }) = sent.filter(|sent| !sent.withdraw()) {
            if !entry.is_write() {
                session.0.send(Outgoing::empty(CANCEL_REQUEST, id));
            }
            Error::OutcomeUnknown(reason.to_owned())
        } else {
            let backlog = self.backlogs.get(&entry.backlog_key());
            let rejection = backlog.and_then(|backlog| backlog.last_rejection.as_deref());
            let reason = self.connect_error.as_deref().or(rejection);
            Error::Unavailable(reason.unwrap_or("the request was not sent in time").to_owned())
        };
        self.finish(entry, Err(error));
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

    /// Takes the result of an attempt to connect, which [`Pending::needs_session`] has called for.
    pub(super) fn on_connected(&mut self, result: Result<Arc<Session>, Error>) {
        match result {
            Ok(session) => {
                (self.session, self.connect_error) = (Some(session), None);
                self.release_retired_session();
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

    pub(super) fn release_retired_session(&mut self) {
        self.session.take_if(|session| session.0.state().is_retired);
    }

    pub(super) fn on_session_closed(&mut self, reason: &str) {
        let is_lost = |sent: &Sent| sent.session.0.state().is_closed;
        for id in self.ids_where(|entry| entry.sent.as_ref().is_some_and(is_lost)) {
            let (entry, sent) = self.take(id).expect("the entry exists");
            if sent.is_some_and(|sent| sent.withdraw() || sent.session.0.state().is_drained) {
                self.repeat(entry);
            } else {
                self.finish(entry, Err(Error::OutcomeUnknown(reason.to_owned())));
            }
        }
    }

    /// Fails the requests whose deadline has passed, and sends those that are due. Returns when to
    /// call it again, or `None` if no request is left.
    pub(super) fn advance(&mut self, now: Instant) -> Option<Instant> {
        if self.next_expiry? <= now {
            for id in self.ids_where(|entry| entry.request.deadline <= now) {
                self.abandon(id, "no response before the timeout");
            }
            self.next_expiry = self.entries.values().map(|entry| entry.request.deadline).min();
        }
        if self.session.is_some() {
            self.send_backlogs(now);
        }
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
                self.send(entry);
            }
        }
    }
}

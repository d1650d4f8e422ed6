//! Routes one core's durable requests to the leader of one log group (a set of tenants that share a
//! leader).
//!
//! A request is kept until its outcome is known. One that was certainly not executed is rerouted
//! for a short time; after that a push is spooled (buffered on local disk) and anything else fails.
//! One that may have been executed is never sent again.
//!
//! A stopping leader also holds its clients' requests here, for its successor. Otherwise its engine
//! would spool the pending pushes when the term ends, and later ones could overtake them.
//!
//! The requests of a client's connection or session execute in order, by three rules:
//!
//! 1. They leave the queue in order, and a link preserves that order.
//! 2. They are never in flight to two destinations at once, and a rejected request waits for the
//!    outcomes of those in flight.
//! 3. A rejected request fails, instead of being rerouted, if a later one may have been executed.
//!
//! Long polls are exempt from rules 2 and 3, because they would hold up the others.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::io;
use std::rc::Rc;
use std::sync::Arc;

use bytes::Bytes;
use hashbrown::{HashMap, HashSet};
use uuid::Uuid;

use super::link::CHUNK_BYTES;
use super::outbound::{ForwardOutcome, Outbound};
use super::timing::{
    ANNOUNCEMENT_TIMEOUT, HANDOVER_DELAY, LEADER_RECONNECT_INTERVAL_MS, REROUTE_TIMEOUT,
    RESEND_DELAY_MS, RETRY_INTERVAL, STALL_TIMEOUT,
};
use super::view::State;
use super::{Cluster, Decoded, Host, LeaderError, NO_LEADER, PeerRequest};
use queen_runtime::{self as runtime, Notify};
use queen_types::limits::HALF_CLOSE_WINDOW_MS;
use queen_types::{LogGroup, MonoTime, RequestId, Role, TenantId, TenantLedger};

/// Total size of pending requests above which large ones are rejected. Small ones may use twice
/// this.
const PENDING_BYTES_MAX: usize = 128 << 20;

/// The properties of a request that affect its routing.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RequestKind {
    /// Can be spooled, and must not overtake the spool in the partitions with these hashes.
    Push(Vec<u64>),
    LongPoll,
    /// A query that may wait for messages. Unlike a long poll, it keeps its place in the order.
    WaitingQuery,
    Other,
}

impl RequestKind {
    pub fn may_wait(&self) -> bool {
        matches!(self, RequestKind::LongPoll | RequestKind::WaitingQuery)
    }
}

/// Holds one core's requests for a log group's leader until they complete.
pub struct LeaderClient {
    cluster: Arc<Cluster>,
    log_group: LogGroup,
    /// May call back into this client, so nothing is borrowed while it runs.
    host: Rc<dyn Host>,
    requests: RefCell<Requests>,
    connection: RefCell<Connection>,
    wake: Notify,
    /// Set by [`Self::stop`].
    is_stopped: Cell<bool>,
}

/// The connection to the leader. It is kept open while idle, so that `/health` can report on it.
#[derive(Default)]
struct Connection {
    link: Option<Rc<Outbound>>,
    /// A connection attempt, or the pause after one, is in progress.
    dialing: bool,
    /// Why the latest attempt failed.
    error: Option<String>,
}

#[derive(Default)]
struct Requests {
    pending: HashMap<RequestId, Pending>,
    /// Those to which rules 2 and 3 apply, by their connection and sequence number.
    ordered: BTreeMap<(u32, u64), RequestId>,
    /// The pending requests that are not in flight, by sequence number.
    queue: BTreeMap<u64, RequestId>,
    next_sequence: u64,
    /// Memory used by `pending`.
    bytes: TenantLedger,
}

struct Pending {
    /// Arrival order, and the request's id on a link.
    sequence: u64,
    tenant: Option<TenantId>,
    kind: RequestKind,
    payload: Bytes,
    decoded: Decoded,
    received_at: MonoTime,
    first_rejected_at: Option<MonoTime>,
    /// The earliest time to send the request again after a rejection.
    resend_at: MonoTime,
    /// The link on which the request is in flight. `None` while it is queued.
    sent_on: Option<Rc<Outbound>>,
    /// A later request of the same connection may have been executed.
    overtaken: bool,
    has_met_stall: Cell<bool>,
    is_half_closed: bool,
}

/// What to do with a queued request.
enum Action {
    Send(Rc<Outbound>),
    /// Pass to this broker's engine, which spools a push unless it leads.
    ExecuteLocally,
    Fail,
    /// Fail with [`LeaderError::Stopping`].
    Abort,
    Wait,
}

impl LeaderClient {
    pub fn new(cluster: Arc<Cluster>, log_group: LogGroup, host: Rc<dyn Host>) -> Rc<LeaderClient> {
        Rc::new(LeaderClient {
            cluster,
            log_group,
            host,
            requests: RefCell::default(),
            connection: RefCell::default(),
            wake: Notify::new(),
            is_stopped: Cell::new(false),
        })
    }

    /// Spawns the tasks on this thread. They stay asleep while this broker leads.
    pub fn start(self: &Rc<Self>) -> io::Result<()> {
        let changes = self.cluster.subscribe()?;
        let leader_client = Rc::clone(self);
        runtime::spawn(async move {
            while let Ok(1..) = changes.wait().await {
                leader_client.wake.notify();
            }
        });
        runtime::spawn(Rc::clone(self).run());
        Ok(())
    }

    /// Whether durable requests must go through [`Self::submit`]. This remains true on a new leader
    /// until the requests it accepted as a follower are complete.
    pub fn is_active(&self) -> bool {
        let state = self.cluster.state();
        state.role(self.log_group) == Role::Follower
            || !self.requests.borrow().pending.is_empty()
            || self.awaits_successor(&state)
    }

    /// Whether this broker is a stopping leader that another is about to replace. If that does not
    /// happen in time, it continues to lead, like a lone broker.
    fn awaits_successor(&self, state: &State) -> bool {
        let timeout = REROUTE_TIMEOUT - HANDOVER_DELAY;
        self.cluster.resigns_at.get().is_some_and(|at| at.elapsed() < timeout)
            && state.role(self.log_group) == Role::Leader
            && state.heartbeat_error.is_none()
            && state.view.as_ref().is_some_and(|view| view.placement.peers().next().is_some())
    }

    /// Accepts a request, to be completed through the [`Host`].
    pub fn submit(
        &self,
        request_id: RequestId,
        kind: RequestKind,
        payload: Bytes,
        decoded: Decoded,
    ) {
        let share = if payload.len() > CHUNK_BYTES { 1 } else { 2 };
        let tenant = self.host.tenant(&payload);
        if !self.requests.borrow().bytes.fits(tenant, 1, share * PENDING_BYTES_MAX)
            || self.link().is_some_and(|link| link.is_congested(tenant, payload.len()))
        {
            return self.host.fail(request_id, &payload, LeaderError::Overloaded);
        }
        self.requests.borrow_mut().insert(request_id, tenant, kind, payload, decoded);
        self.wake.notify();
    }

    /// Cancels a request here and at the leader. Returns `false` if it is not pending here.
    pub fn cancel(&self, request_id: RequestId) -> bool {
        let Some(pending) = self.requests.borrow_mut().remove(request_id) else {
            return false;
        };
        if let Some(link) = pending.sent_on {
            link.cancel(pending.sequence);
        }
        true
    }

    /// Ends the wait of a request, which still gets the leader's response. This ignores other
    /// requests, because the frame would abort them.
    pub fn half_close(&self, request_id: RequestId) {
        let mut requests = self.requests.borrow_mut();
        if let Some(pending) = requests.pending.get_mut(&request_id).filter(|it| it.kind.may_wait())
        {
            pending.is_half_closed = true;
            if let Some(link) = &pending.sent_on {
                link.half_close(pending.sequence);
            }
        }
    }

    /// Half-closes the long polls and waiting queries, for shutdown, and sends no further ones.
    pub fn stop(&self) {
        self.is_stopped.set(true);
        self.long_polls().into_iter().for_each(|request_id| self.half_close(request_id));
    }

    pub fn has_long_polls(&self) -> bool {
        self.requests.borrow().pending.values().any(|pending| pending.kind.may_wait())
    }

    /// Cancels the requests that [`Self::stop`] has not ended. That loses the messages of an
    /// `autoAck` pop that the leader is committing.
    pub fn abort_long_polls(&self) {
        self.long_polls().into_iter().for_each(|request_id| self.abort(request_id));
    }

    fn long_polls(&self) -> Vec<RequestId> {
        let requests = self.requests.borrow();
        let polls = requests.pending.iter().filter(|(_, pending)| pending.kind.may_wait());
        polls.map(|(&request_id, _)| request_id).collect()
    }

    fn abort(&self, request_id: RequestId) {
        let payload = self.requests.borrow().pending.get(&request_id).map(|it| it.payload.clone());
        if let Some(payload) = payload {
            self.cancel(request_id);
            self.host.fail(request_id, &payload, LeaderError::Stopping);
        }
    }

    /// Asks the leader to release an undelivered lease. Returns `false` if there is no link.
    pub fn release(&self, lease_id: Uuid) -> bool {
        self.link().inspect(|link| link.release(lease_id)).is_some()
    }

    /// Why durable requests cannot be committed through another broker. `None` on the leader.
    pub fn degraded_reason(&self) -> Option<String> {
        let state = self.cluster.state();
        if state.role(self.log_group) == Role::Leader {
            return None;
        }
        if let Some(error) = &state.heartbeat_error {
            return Some(format!("the cluster heartbeat failed: {error}"));
        }
        let Some((leader, _)) = state.remote_leader(self.log_group) else {
            return Some(NO_LEADER.to_owned());
        };
        self.connection.borrow().error.clone().or_else(|| {
            let error = state.leader_errors.get(&self.log_group)?;
            Some(format!("the leader at {} reports: {error}", leader.address))
        })
    }

    fn link(&self) -> Option<Rc<Outbound>> {
        self.connection.borrow().link.clone().filter(|link| link.accepts_requests())
    }

    async fn run(self: Rc<Self>) {
        loop {
            self.follow_leader();
            self.dispatch_queue();
            if self.requests.borrow().queue.is_empty() {
                self.wake.notified().await;
            } else {
                runtime::sleep(RETRY_INTERVAL).await;
            }
        }
    }

    /// Retires a link to a former leader and starts connecting to the current one.
    fn follow_leader(self: &Rc<Self>) {
        let state = self.cluster.state();
        let leader = state.remote_leader(self.log_group);
        let mut connection = self.connection.borrow_mut();
        let is_current = |link: &Outbound| {
            link.accepts_requests() && leader.is_some_and(|(leader, _)| *leader == link.peer)
        };
        if let Some(link) = connection.link.take_if(|link| !is_current(link)) {
            link.retire();
        }
        if leader.is_some() && connection.link.is_none() && !connection.dialing {
            connection.dialing = true;
            runtime::spawn(Rc::clone(self).dial(Arc::clone(&state)));
        }
    }

    async fn dial(self: Rc<Self>, state: Arc<State>) {
        let (leader, view) = state.remote_leader(self.log_group).expect("checked by the caller");
        let next_attempt = runtime::now().after_ms(LEADER_RECONNECT_INTERVAL_MS);
        let result = Outbound::connect(leader.clone(), Arc::clone(view), self.host.budgets()).await;
        self.connection.borrow_mut().error = result.as_ref().err().map(|error| {
            format!(
                "the leader at {} is unreachable: {error}; check the network and the leader's \
                 QUEEN_ADVERTISE_ADDR",
                leader.address
            )
        });
        if let Ok(link) = result {
            self.connection.borrow_mut().link = Some(Rc::clone(&link));
            self.wake.notify();
            runtime::spawn(Rc::clone(&self).receive(link));
        }
        runtime::sleep_until(next_attempt).await;
        self.connection.borrow_mut().dialing = false;
        self.wake.notify();
    }

    async fn receive(self: Rc<Self>, link: Rc<Outbound>) {
        link.run(|request_id, outcome| match outcome {
            ForwardOutcome::Responded(response) => {
                self.requests.borrow_mut().remove_executed(request_id);
                self.host.on_leader_response(request_id, response);
            }
            ForwardOutcome::Unknown(reason) => {
                let pending = self.requests.borrow_mut().remove_executed(request_id);
                self.host.fail(request_id, &pending.payload, LeaderError::OutcomeUnknown(reason));
            }
            ForwardOutcome::Rejected => {
                self.requests.borrow_mut().requeue(request_id, runtime::now());
                self.wake.notify();
            }
        })
        .await;
        self.wake.notify();
    }

    fn dispatch_queue(&self) {
        let state = self.cluster.state();
        let now = runtime::now();
        let mut waiting_connections = HashSet::new();
        let queue: Vec<_> = self.requests.borrow().queue.values().copied().collect();
        for request_id in queue {
            if waiting_connections.contains(&request_id.connection) {
                continue;
            }
            let mut requests = self.requests.borrow_mut();
            // The host may have cancelled it while completing an earlier request.
            let Some(pending) = requests.pending.get(&request_id) else {
                continue;
            };
            let Pending { tenant, is_half_closed, .. } = *pending;
            let request = PeerRequest {
                payload: pending.payload.clone(),
                connection: request_id.connection,
                waited_ms: now
                    .since(pending.received_at)
                    .as_millis()
                    .try_into()
                    .unwrap_or(u32::MAX),
            };
            match self.choose_action(pending, &state, now) {
                Action::Send(link) if requests.keeps_order(request_id, Some(&link)) => {
                    let sequence = requests.mark_sent(request_id, &link);
                    link.send(sequence, request_id, tenant, request);
                    if is_half_closed {
                        link.half_close(sequence);
                    }
                }
                Action::ExecuteLocally if requests.keeps_order(request_id, None) => {
                    let decoded = requests.remove(request_id).and_then(|pending| pending.decoded);
                    drop(requests);
                    self.host.execute(request_id, &request, decoded);
                    if is_half_closed {
                        self.host.on_half_close(request_id);
                    }
                }
                Action::Fail => {
                    requests.remove(request_id);
                    drop(requests);
                    let reason = self.degraded_reason().unwrap_or_else(|| NO_LEADER.to_owned());
                    self.host.fail(request_id, &request.payload, LeaderError::Unavailable(reason));
                }
                Action::Abort => {
                    drop(requests);
                    self.abort(request_id);
                }
                Action::Send(_) | Action::ExecuteLocally | Action::Wait => {
                    waiting_connections.insert(request_id.connection);
                }
            }
        }
    }

    fn choose_action(&self, pending: &Pending, state: &State, now: MonoTime) -> Action {
        if self.is_stopped.get() && pending.kind.may_wait() {
            return Action::Abort;
        }
        let must_fail = match pending.kind {
            // A leader would take it for a new pop, and give messages to a client that has left.
            RequestKind::LongPoll => {
                pending.is_half_closed && pending.received_at.after_ms(HALF_CLOSE_WINDOW_MS) < now
            }
            _ => pending.overtaken,
        };
        if must_fail {
            return Action::Fail;
        }
        if state.role(self.log_group) == Role::Leader {
            return if self.awaits_successor(state) {
                Action::Wait
            } else {
                Action::ExecuteLocally
            };
        }
        let is_push = matches!(pending.kind, RequestKind::Push(_));
        let waited = now.since(pending.first_rejected_at.unwrap_or(pending.received_at));
        let is_stalled = self.link().is_some_and(|link| link.is_stalled(now));
        if let RequestKind::Push(partitions) = &pending.kind
            && self.host.has_unannounced_push(self.log_group, partitions)
        {
            let may_reach_leader =
                (self.link().is_some() && !is_stalled) || self.degraded_reason().is_none();
            let must_wait = may_reach_leader && waited < ANNOUNCEMENT_TIMEOUT;
            return if must_wait { Action::Wait } else { Action::ExecuteLocally };
        }
        pending.has_met_stall.update(|has_met_stall| has_met_stall || is_stalled);
        let timeout = if pending.has_met_stall.get() { STALL_TIMEOUT } else { REROUTE_TIMEOUT };
        // Without the database there is no election to wait for.
        let may_retry = waited < timeout && state.heartbeat_error.is_none();
        match self.link().filter(|_| !is_stalled) {
            Some(link) if pending.first_rejected_at.is_none() => Action::Send(link),
            Some(link) if may_retry && pending.resend_at <= now => Action::Send(link),
            _ if may_retry => Action::Wait,
            _ if is_push => Action::ExecuteLocally,
            _ => Action::Fail,
        }
    }
}

impl Requests {
    fn insert(
        &mut self,
        request_id: RequestId,
        tenant: Option<TenantId>,
        kind: RequestKind,
        payload: Bytes,
        decoded: Decoded,
    ) {
        let sequence = self.next_sequence;
        self.next_sequence += 1;
        self.bytes.add(tenant, size_of::<Pending>() + payload.len());
        self.queue.insert(sequence, request_id);
        if kind != RequestKind::LongPoll {
            self.ordered.insert((request_id.connection, sequence), request_id);
        }
        let pending = Pending {
            sequence,
            tenant,
            kind,
            payload,
            decoded,
            received_at: runtime::now(),
            first_rejected_at: None,
            resend_at: MonoTime::ZERO,
            sent_on: None,
            overtaken: false,
            has_met_stall: Cell::new(false),
            is_half_closed: false,
        };
        self.pending.insert(request_id, pending);
    }

    /// Takes a request off the queue and returns its sequence number.
    fn mark_sent(&mut self, request_id: RequestId, link: &Rc<Outbound>) -> u64 {
        let pending = self.pending.get_mut(&request_id).expect("queued requests are pending");
        pending.sent_on = Some(Rc::clone(link));
        self.queue.remove(&pending.sequence);
        pending.sequence
    }

    /// Returns a rejected request to its original place in the queue.
    fn requeue(&mut self, request_id: RequestId, now: MonoTime) {
        let pending = self.pending.get_mut(&request_id).expect("sent requests are pending");
        pending.sent_on = None;
        // A long poll can outlive several leaders or stalls, and gets the full time after each.
        if pending.kind.may_wait() && now.since(pending.resend_at) > REROUTE_TIMEOUT {
            pending.first_rejected_at = None;
        }
        pending.first_rejected_at.get_or_insert(now);
        pending.resend_at = now.after_ms(RESEND_DELAY_MS);
        self.queue.insert(pending.sequence, request_id);
    }

    fn remove(&mut self, request_id: RequestId) -> Option<Pending> {
        let pending = self.pending.remove(&request_id)?;
        self.queue.remove(&pending.sequence);
        self.ordered.remove(&(request_id.connection, pending.sequence));
        self.bytes.subtract(pending.tenant, size_of::<Pending>() + pending.payload.len());
        Some(pending)
    }

    /// Removes a request that the leader may have executed (rule 3).
    fn remove_executed(&mut self, request_id: RequestId) -> Pending {
        let executed = self.remove(request_id).expect("sent requests are pending");
        if executed.kind != RequestKind::LongPoll {
            let connection = request_id.connection;
            let earlier = self.ordered.range((connection, 0)..(connection, executed.sequence));
            for (_, request_id) in earlier.rev() {
                let pending =
                    self.pending.get_mut(request_id).expect("ordered requests are pending");
                // Those before it were marked with it.
                if std::mem::replace(&mut pending.overtaken, true) {
                    break;
                }
            }
        }
        executed
    }

    /// Whether the request may go to `destination`, where `None` is this broker (rule 2).
    fn keeps_order(&self, request_id: RequestId, destination: Option<&Rc<Outbound>>) -> bool {
        let shared_link =
            destination.filter(|_| self.pending[&request_id].first_rejected_at.is_none());
        let connection = request_id.connection;
        // By the same rule, all that are in flight have one link.
        self.ordered
            .range((connection, 0)..=(connection, u64::MAX))
            .find_map(|(_, other)| self.pending[other].sent_on.as_ref())
            .is_none_or(|link| shared_link.is_some_and(|shared| Rc::ptr_eq(link, shared)))
    }
}

#[cfg(test)]
mod tests {
    use std::rc::Weak;

    use super::*;
    use crate::{PeerResponse, Preparation};
    use queen_types::{BufferBudgets, LogGroups};

    /// Cancels request 1 when a request fails.
    struct CancellingHost(Weak<LeaderClient>);

    impl Host for CancellingHost {
        fn fail(&self, _: RequestId, _: &[u8], _: LeaderError) {
            assert!(self.0.upgrade().unwrap().cancel(RequestId::part(0, 1)));
        }

        fn execute(&self, _: RequestId, _: &PeerRequest, _: Decoded) {}
        fn cancel(&self, _: RequestId) {}
        fn on_half_close(&self, _: RequestId) {}
        fn release(&self, _: Uuid) {}
        fn on_leader_response(&self, _: RequestId, _: PeerResponse) {}

        fn prepare(&self, _: &PeerRequest) -> Option<Preparation> {
            None
        }

        fn budgets(&self) -> BufferBudgets {
            BufferBudgets::default()
        }

        fn has_unannounced_push(&self, _: LogGroup, _: &[u64]) -> bool {
            false
        }
    }

    #[test]
    fn request_that_may_wait_gets_the_full_time_after_each_change_of_leader() {
        let long_ago = MonoTime::ZERO;
        for kind in [RequestKind::LongPoll, RequestKind::WaitingQuery, RequestKind::Other] {
            let (mut requests, request_id) = (Requests::default(), RequestId::part(0, 0));
            requests.insert(request_id, None, kind.clone(), Bytes::new(), None);
            requests.pending.get_mut(&request_id).unwrap().first_rejected_at = Some(long_ago);
            let now = long_ago.after_ms(60_000);
            requests.requeue(request_id, now);
            let expected = if kind == RequestKind::Other { long_ago } else { now };
            assert_eq!(requests.pending[&request_id].first_rejected_at, Some(expected));
        }
    }

    #[test]
    fn order_of_a_session_is_that_of_arrival_and_leaves_out_long_polls() {
        let mut requests = Requests::default();
        let ids = [(1, 9), (1, 8), (2, 3), (2, 1)]
            .map(|(generation, id)| RequestId::of_session(0, 0, generation, id));
        let kinds =
            [RequestKind::Other, RequestKind::LongPoll, RequestKind::Other, RequestKind::Other];
        for (request_id, kind) in ids.into_iter().zip(kinds) {
            requests.insert(request_id, None, kind, Bytes::new(), None);
        }
        requests.remove_executed(ids[1]);
        assert!(!requests.pending[&ids[0]].overtaken);
        requests.remove_executed(ids[2]);
        assert!(requests.pending[&ids[0]].overtaken && !requests.pending[&ids[3]].overtaken);
    }

    #[test]
    fn half_closed_long_poll_is_not_sent_late() {
        let cluster = Arc::new(Cluster::new(String::new(), LogGroups(1)));
        let leader_client = LeaderClient::new(cluster, 0, Rc::new(CancellingHost(Weak::new())));
        let request_id = RequestId::part(0, 0);
        leader_client.submit(request_id, RequestKind::LongPoll, Bytes::new(), None);
        let fails_after = |waited_ms| {
            let pending = &leader_client.requests.borrow().pending[&request_id];
            let now = pending.received_at.after_ms(waited_ms);
            matches!(leader_client.choose_action(pending, &State::default(), now), Action::Fail)
        };
        assert!(!fails_after(HALF_CLOSE_WINDOW_MS + 1));
        leader_client.half_close(request_id);
        assert!(!fails_after(HALF_CLOSE_WINDOW_MS));
        assert!(fails_after(HALF_CLOSE_WINDOW_MS + 1));
    }

    #[test]
    fn host_may_cancel_a_queued_request_from_a_callback() {
        let cluster = Arc::new(Cluster::new(String::new(), LogGroups(1)));
        cluster.publish(&State {
            heartbeat_error: Some("no database".to_owned()),
            ..State::default()
        });
        let leader_client = Rc::new_cyclic(|leader_client| {
            let host = Rc::new(CancellingHost(Weak::clone(leader_client)));
            Rc::into_inner(LeaderClient::new(cluster, 0, host)).unwrap()
        });
        for request in 0..2 {
            let request_id = RequestId::part(0, request);
            leader_client.submit(request_id, RequestKind::Other, Bytes::new(), None);
        }
        leader_client.dispatch_queue();
        assert!(!leader_client.is_active());
    }
}

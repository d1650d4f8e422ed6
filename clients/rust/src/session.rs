//! One WebSocket session. Callers append frames to its outbox, and its task does all I/O.
//!
//! A session is *retired* when it takes no new work, because its broker is stopping or its
//! connection has ended. Calls and handlers hold a reference to it, and dropping the last closes it.

use std::collections::{HashMap, VecDeque};
use std::future::pending;
use std::mem;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Mutex, MutexGuard, Weak};
use std::time::Duration;

use futures_util::stream::{SplitSink, SplitStream};
use futures_util::{SinkExt, Stream, StreamExt};
use serde_json::{Value, json};
use tokio::sync::{Notify, mpsc, oneshot};
use tokio::time::{Instant, sleep, timeout_at};
use tokio_tungstenite::tungstenite::{self, Message, Utf8Bytes};
use uuid::Uuid;

use crate::connector::Connector;
use crate::outbox::{BATCH_FRAMES, Outbox, Position};
use crate::transport::{Broker, Credentials, SILENCE_LIMIT_S, Socket};
use crate::wire::{self, Envelope, Frame, Id, Json, OutgoingReply, Push, Response};
use crate::{Error, Payload, Reply};

/// For frames other than pushes. A broker needs up to 5 s to report a frozen peer.
const OPERATION_TIMEOUT: Duration = Duration::from_secs(10);
/// Limits of [`RecentReplies`].
const RECENT_REPLIES_MAX: usize = 16_384;
const RECENT_REPLY_BYTES_MAX: usize = 32 << 20;

pub(crate) type Outcome = Result<Response, Error>;
/// Receives a message, or `None` for a gap.
type Deliver = Arc<dyn Fn(Option<&wire::Message<'_>>) + Send + Sync>;

/// Receives the messages of a subscription. `ended` is dropped when the session is retired.
pub(crate) struct Subscriber {
    pub(crate) deliver: Deliver,
    pub(crate) ended: Option<oneshot::Sender<Result<(), Error>>>,
}

pub(crate) struct Session {
    shared: Arc<Shared>,
    /// The reply address, as a JSON string.
    reply_to: String,
    last_id: AtomicU64,
}

struct Shared {
    state: Mutex<State>,
    is_retired: AtomicBool,
    is_dropped: AtomicBool,
    has_output: Notify,
    has_earlier_deadline: Notify,
}

struct State {
    outbox: Outbox,
    pending: HashMap<Id, Pending>,
    subscribers: HashMap<u64, Subscriber>,
    inboxes: HashMap<Id, mpsc::UnboundedSender<Result<Reply<Payload>, Error>>>,
    replies: RecentReplies,
    /// No deadline in `pending` is earlier, so one timer serves all calls.
    next_expiry: Instant,
    is_closed: bool,
}

/// The latest quiet replies, kept for resubmission in case the broker rejects them.
#[derive(Default)]
struct RecentReplies {
    replies: VecDeque<Option<OutgoingReply>>,
    first_number: u64,
    bytes: usize,
}

impl RecentReplies {
    fn next_number(&self) -> u64 {
        self.first_number + self.replies.len() as u64
    }

    fn push(&mut self, reply: OutgoingReply) {
        while self.replies.len() >= RECENT_REPLIES_MAX || self.bytes > RECENT_REPLY_BYTES_MAX {
            self.take(self.first_number);
            self.replies.pop_front();
            self.first_number += 1;
        }
        self.bytes += reply.body.capacity();
        self.replies.push_back(Some(reply));
    }

    fn take(&mut self, number: u64) -> Option<OutgoingReply> {
        let reply =
            self.replies.get_mut(number.checked_sub(self.first_number)? as usize)?.take()?;
        self.bytes -= reply.body.capacity();
        Some(reply)
    }
}

/// A frame that awaits its result or reply.
struct Pending {
    position: Position,
    deadline: Instant,
    outcome: oneshot::Sender<Outcome>,
}

impl Pending {
    /// Reports `error` only if the broker may have received the frame.
    fn fail(self, outbox: &mut Outbox, error: Error) {
        let is_unsent = outbox.withdraw(&self.position);
        let _ = self.outcome.send(Err(if is_unsent { not_sent() } else { error }));
    }
}

fn not_sent() -> Error {
    Error::Unavailable("the connection is closed or not accepting data".to_owned())
}

/// Withdraws a frame when its future is dropped.
struct CancelGuard<'a>(&'a Shared, Id);

impl Drop for CancelGuard<'_> {
    fn drop(&mut self) {
        let mut state = self.0.state();
        if let Some(pending) = state.pending.remove(&self.1) {
            state.outbox.withdraw(&pending.position);
        }
    }
}

/// Receives the replies to a broadcast request, until it is dropped or the session ends.
pub(crate) struct Inbox {
    session: Arc<Session>,
    pub(crate) call_id: Id,
    pub(crate) replies: mpsc::UnboundedReceiver<Result<Reply<Payload>, Error>>,
}

impl Inbox {
    pub(crate) fn open(session: &Arc<Session>) -> Inbox {
        let call_id = Id::Push(Uuid::new_v4());
        let (sender, replies) = mpsc::unbounded_channel();
        session.shared.state().inboxes.insert(call_id, sender);
        Inbox { session: Arc::clone(session), call_id, replies }
    }
}

impl Drop for Inbox {
    fn drop(&mut self) {
        self.session.shared.state().inboxes.remove(&self.call_id);
    }
}

impl Session {
    /// Returns the session and its task, which the caller must spawn.
    pub(crate) async fn open(
        broker: &Broker,
        credentials: &Credentials,
        connector: Weak<Connector>,
    ) -> Result<(Session, impl Future<Output = ()> + Send + use<>), Error> {
        fn failed(error: impl ToString) -> Error {
            Error::Unavailable(error.to_string())
        }
        let mut socket = broker.open_socket().await.map_err(failed)?;
        let Credentials { token, tenant } = credentials;
        let connect = json!({"op": "connect", "id": 0, "token": token, "tenant": tenant});
        socket.send(Message::text(connect.to_string())).await.map_err(failed)?;
        let text = next_text(&mut socket).await.map_err(failed)?;
        let mut frames = Frame::parse_all(&text).map_err(failed)?;
        if frames.iter().any(|frame| frame.op == "reconnect") {
            return Err(failed("the broker is stopping"));
        }
        frames.retain(|frame| frame.op == "result");
        frames.iter().try_for_each(Frame::check)?;
        let [Frame { reply_to: Some(reply_to), max_message_bytes: Some(limit), .. }] = &frames[..]
        else {
            return Err(failed("malformed result of `connect`"));
        };
        let shared = Arc::new(Shared {
            state: Mutex::new(State {
                outbox: Outbox::new(*limit),
                pending: HashMap::new(),
                subscribers: HashMap::new(),
                inboxes: HashMap::new(),
                replies: RecentReplies::default(),
                next_expiry: Instant::now(),
                is_closed: false,
            }),
            is_retired: AtomicBool::new(false),
            is_dropped: AtomicBool::new(false),
            has_output: Notify::new(),
            has_earlier_deadline: Notify::new(),
        });
        let reason = "the client's runtime has shut down".to_owned();
        let task = SessionTask { shared: Arc::clone(&shared), connector, reason };
        let reply_to = json!(reply_to).to_string();
        Ok((Session { shared, reply_to, last_id: AtomicU64::new(0) }, task.run(socket)))
    }

    /// Returns the reply to a request, or waits until the broker has accepted another push.
    pub(crate) async fn push(&self, push: &Push<'_>, deadline: Instant) -> Outcome {
        let id = Id::Push(Uuid::new_v4());
        let outcome =
            self.shared.submit(id, deadline, |out| push.write(out, id, &self.reply_to))?;
        let guard = CancelGuard(&self.shared, id);
        let outcome = outcome.await.expect("every pending frame gets an outcome");
        mem::forget(guard);
        outcome
    }

    /// Queues a quiet reply. Returns it if it is too large or the session is retired.
    pub(crate) fn try_reply(&self, reply: OutgoingReply) -> Result<(), OutgoingReply> {
        let mut state = self.shared.state();
        let id = Id::QuietReply(state.replies.next_number());
        if self.shared.is_retired.load(Relaxed)
            || state.outbox.push(|out| reply.as_push().write(out, id, "")).is_err()
        {
            return Err(reply);
        }
        state.replies.push(reply);
        drop(state);
        self.shared.has_output.notify_one();
        Ok(())
    }

    pub(crate) fn add_credit(&self, subscription: u64, credit: usize) {
        self.shared.state().outbox.add_credit(subscription, credit);
        self.shared.has_output.notify_one();
    }

    pub(crate) fn renew(&self, token: &str) {
        self.shared.send(json!({"op": "renew", "token": token}));
    }

    pub(crate) fn next_id(&self) -> u64 {
        self.last_id.fetch_add(1, Relaxed) + 1
    }

    /// Sends a frame at once, and returns a future of its result.
    pub(crate) fn execute(
        &self,
        id: u64,
        mut frame: Value,
    ) -> impl Future<Output = Outcome> + use<> {
        frame["id"] = id.into();
        let deadline = Instant::now() + OPERATION_TIMEOUT;
        let outcome = self.shared.submit(Id::Operation(id), deadline, |out| _ = out.value(frame));
        async { outcome?.await.expect("every pending frame gets an outcome") }
    }

    /// Sends a `subscribe` frame at once. Call `unsubscribe` afterwards, whatever the result.
    pub(crate) fn subscribe(
        &self,
        id: u64,
        frame: Value,
        subscriber: Subscriber,
    ) -> impl Future<Output = Outcome> + use<> {
        let mut state = self.shared.state();
        let is_retired = self.shared.is_retired.load(Relaxed);
        if !is_retired {
            state.subscribers.insert(id, subscriber);
        }
        drop(state);
        let result = (!is_retired).then(|| self.execute(id, frame));
        async { result.ok_or_else(not_sent)?.await }
    }

    /// Returns after the subscription's last message has been delivered.
    pub(crate) async fn unsubscribe(&self, id: u64) {
        if self.shared.state().subscribers.contains_key(&id) {
            let frame = json!({"op": "unsubscribe", "subscription": id});
            let _ = self.execute(self.next_id(), frame).await;
            self.shared.end_subscription(id, Ok(()));
        }
    }

    /// Waits until the broker has received all earlier frames, or the connection has failed.
    pub(crate) async fn flush(&self) {
        let _ = self.execute(self.next_id(), json!({"op": "ping"})).await;
    }
}

impl Drop for Session {
    fn drop(&mut self) {
        self.shared.is_dropped.store(true, Relaxed);
        self.shared.has_output.notify_one();
    }
}

impl Shared {
    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().expect("not poisoned")
    }

    /// Queues a frame without waiting for its result.
    fn send(&self, frame: Value) {
        let _ = self.state().outbox.push(|out| _ = out.value(frame));
        self.has_output.notify_one();
    }

    /// Queues a frame that awaits an outcome.
    fn submit(
        &self,
        id: Id,
        deadline: Instant,
        write: impl FnOnce(&mut Json<'_>),
    ) -> Result<oneshot::Receiver<Outcome>, Error> {
        let (outcome, receiver) = oneshot::channel();
        let mut state = self.state();
        if state.is_closed {
            return Err(not_sent());
        }
        let position = state.outbox.push(write)?;
        state.pending.insert(id, Pending { position, deadline, outcome });
        if deadline < state.next_expiry {
            state.next_expiry = deadline;
            self.has_earlier_deadline.notify_one();
        }
        drop(state);
        self.has_output.notify_one();
        Ok(receiver)
    }

    fn settle(&self, id: Id, outcome: Outcome) {
        let pending = self.state().pending.remove(&id);
        if let Some(pending) = pending {
            let _ = pending.outcome.send(outcome);
        }
    }

    fn deliver_reply(&self, id: Id, reply: Result<Reply<Payload>, Error>) {
        let mut state = self.state();
        if let Some(pending) = state.pending.remove(&id) {
            drop(state);
            let _ = pending.outcome.send(reply.map(Response::Reply));
        } else if let Some(inbox) = state.inboxes.get(&id) {
            let _ = inbox.send(reply);
        }
    }

    fn end_subscription(&self, id: u64, result: Result<(), Error>) {
        let subscriber = self.state().subscribers.remove(&id);
        if let Some(Subscriber { ended: Some(ended), .. }) = subscriber {
            let _ = ended.send(result);
        }
    }
}

/// Drives the connection. Dropping it fails the frames that are still pending.
struct SessionTask {
    shared: Arc<Shared>,
    connector: Weak<Connector>,
    /// Why the session has ended.
    reason: String,
}

impl SessionTask {
    async fn run(mut self, socket: Socket) {
        let seconds_left = Arc::clone(&socket.get_ref().seconds_left);
        let (sink, stream) = socket.split();
        let reason = tokio::select! {
            biased;
            reason = self.write(sink) => reason,
            reason = self.read(stream) => reason,
            reason = self.detect_silence(&seconds_left) => reason,
            reason = self.expire_calls() => reason,
        };
        if !self.shared.is_dropped.load(Relaxed) {
            tracing::warn!(reason, "the session has ended");
        }
        self.reason = reason;
    }

    async fn write(&self, mut sink: SplitSink<Socket, Message>) -> String {
        loop {
            let is_dropped = self.shared.is_dropped.load(Relaxed);
            let message = self.shared.state().outbox.take();
            let written = match message {
                Some(message) => sink.send(Message::binary(message)).await,
                None if is_dropped => break,
                None => {
                    self.shared.has_output.notified().await;
                    continue;
                }
            };
            if let Err(error) = written {
                return error.to_string();
            }
        }
        let _ = sink.close().await;
        // Closing the socket before the broker's close frame arrives could discard unsent data.
        pending().await
    }

    async fn read(&self, mut stream: SplitStream<Socket>) -> String {
        let mut handled = 0;
        loop {
            let text = match next_text(&mut stream).await {
                Ok(text) => text,
                Err(reason) => return reason,
            };
            let Ok(frames) = Frame::parse_all(&text) else {
                return "malformed message from the broker".to_owned();
            };
            for frame in frames {
                if frame.op != "messages" {
                    self.handle(&frame);
                    pace(&mut handled).await;
                    continue;
                }
                let deliver = self.deliver_for(frame.subscription);
                for message in frame.messages {
                    deliver.iter().for_each(|deliver| deliver(Some(&message)));
                    pace(&mut handled).await;
                }
            }
        }
    }

    fn deliver_for(&self, subscription: u64) -> Option<Deliver> {
        Some(Arc::clone(&self.shared.state().subscribers.get(&subscription)?.deliver))
    }

    fn handle(&self, frame: &Frame<'_>) {
        match frame.op {
            "reply" => {
                if let Ok(reply) = wire::parse::<Envelope<'_>>(frame.payload)
                    && let Some(id) = reply.call_id()
                {
                    self.shared.deliver_reply(id, reply.outcome());
                }
            }
            "result" => self.handle_result(frame),
            "gap" => self.deliver_for(frame.subscription).iter().for_each(|deliver| deliver(None)),
            "ended" => self.shared.end_subscription(frame.subscription, frame.check()),
            "reconnect" => self.retire(),
            _ => {}
        }
    }

    fn handle_result(&self, frame: &Frame<'_>) {
        match (frame.id(), frame.response()) {
            (Some(Id::QuietReply(number)), Err(error)) => {
                let reply = self.shared.state().replies.take(number);
                match reply.zip(self.connector.upgrade()) {
                    Some((reply, connector)) => _ = tokio::spawn(connector.recover(reply, error)),
                    None => tracing::warn!(%error, "cannot reply"),
                }
            }
            (Some(id), result) => self.shared.settle(id, result),
            (None, Err(error)) => tracing::warn!(%error, "an operation has failed"),
            (None, Ok(_)) => {}
        }
    }

    /// Subscribers remain until they unsubscribe, because their last messages may still arrive.
    fn retire(&self) {
        if !self.shared.is_retired.swap(true, Relaxed)
            && let Some(connector) = self.connector.upgrade()
        {
            connector.retire_session();
        }
        for subscriber in self.shared.state().subscribers.values_mut() {
            subscriber.ended = None;
        }
    }

    /// Counts ticks instead of elapsed time, so that a pause of this process is not a failure.
    async fn detect_silence(&self, seconds_left: &AtomicU32) -> String {
        loop {
            sleep(Duration::from_secs(1)).await;
            match seconds_left.fetch_sub(1, Relaxed) {
                0 => return "the broker does not respond".to_owned(),
                left if left == SILENCE_LIMIT_S - 1 => {
                    self.shared.send(json!({"op": "ping", "id": 0}))
                }
                _ => {}
            }
        }
    }

    async fn expire_calls(&self) -> String {
        loop {
            let next_expiry = self.shared.state().expire(Instant::now());
            let _ = timeout_at(next_expiry, self.shared.has_earlier_deadline.notified()).await;
        }
    }
}

impl State {
    /// Fails the frames whose deadline has passed, and returns when to call it again.
    fn expire(&mut self, now: Instant) -> Instant {
        if now >= self.next_expiry {
            for (_, pending) in self.pending.extract_if(|_, pending| pending.deadline <= now) {
                pending.fail(&mut self.outbox, Error::Timeout);
            }
            let earliest = self.pending.values().map(|pending| pending.deadline).min();
            self.next_expiry = earliest.unwrap_or(now + wire::DURATION_MAX);
        }
        self.next_expiry
    }
}

impl Drop for SessionTask {
    fn drop(&mut self) {
        self.retire();
        let mut state = self.shared.state();
        state.is_closed = true;
        state.subscribers.clear();
        state.inboxes.clear();
        for pending in mem::take(&mut state.pending).into_values() {
            pending.fail(&mut state.outbox, Error::OutcomeUnknown(self.reason.clone()));
        }
    }
}

/// After each batch, lets the woken callers run and their frames be written. The broker then works
/// on those while this task handles the next batch.
async fn pace(handled: &mut usize) {
    *handled += 1;
    if *handled == BATCH_FRAMES {
        *handled = 0;
        tokio::task::yield_now().await;
    }
}

/// Returns the next text message, or the reason why there is none.
async fn next_text(
    stream: &mut (impl Stream<Item = tungstenite::Result<Message>> + Unpin),
) -> Result<Utf8Bytes, String> {
    loop {
        match stream.next().await {
            Some(Ok(Message::Text(text))) => return Ok(text),
            Some(Ok(Message::Close(Some(frame)))) => return Err(format!("closed: {frame}")),
            Some(Ok(Message::Close(None))) | None => return Err("closed".to_owned()),
            Some(Ok(_)) => {}
            Some(Err(error)) => return Err(error.to_string()),
        }
    }
}

//! Batches outgoing messages and polls one queue. See "Batching" in docs/request-reply.md.

use std::collections::BTreeMap;
use std::io::{self, Write};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use serde_json::value::RawValue;
use tokio::sync::{Notify, oneshot};
use tokio::time::{Instant, sleep};

use crate::Error;
use crate::connection::{Brokers, Connection};
use crate::wire::{self, Envelope, Popped};

pub(crate) const BATCH_MESSAGES: usize = 512;
const BATCH_BYTES: usize = 1024 * 1024;
/// Closing waits for the current poll, because aborting it could lose messages.
const POLL_MS: u32 = 1000;
/// The broker reports a rejected push only when the pop of the same exchange returns.
const POLL_WITH_PUSHES_MS: u32 = 50;
/// The broker rounds expiry times down to 100 ms.
const TTL_MARGIN_MS: u64 = 100;
const BACKOFF_MIN: Duration = Duration::from_millis(20);
const BACKOFF_MAX: Duration = Duration::from_secs(1);

pub(crate) type Outcome = Result<Option<Box<RawValue>>, Error>;
pub(crate) type Deliver = Box<dyn Fn(Envelope<'_>, Permit) + Send + Sync>;

pub(crate) enum Role {
    Publisher,
    Requester {
        partitions: u32,
    },
    /// Pops while it has fewer than `capacity` permits and unsent replies.
    Consumer {
        capacity: usize,
        has_envelopes: bool,
        deliver: Deliver,
    },
}

/// After a batch is rejected, its messages are sent separately so that each gets its own result.
#[derive(Clone, Copy, PartialEq)]
enum Isolation {
    Batched,
    OwnPush,
    OwnExchange,
}

pub(crate) struct Message {
    id: u64,
    queue: String,
    payload: Vec<u8>,
    expires_at: Instant,
    isolation: Isolation,
}

#[derive(Default)]
pub(crate) struct State {
    pub(crate) outbox: BTreeMap<u64, Message>,
    pub(crate) calls: BTreeMap<u64, oneshot::Sender<Outcome>>,
    /// Receives the result of a consumer's first pop, which does not wait.
    pub(crate) starting: Option<oneshot::Sender<Result<(), Error>>>,
    pub(crate) last_error: Option<Error>,
    pub(crate) closing: bool,
    polling: bool,
    permits: usize,
    last_id: u64,
}

impl State {
    pub(crate) fn next_id(&mut self) -> u64 {
        self.last_id += 1;
        self.last_id
    }

    pub(crate) fn enqueue(
        &mut self,
        id: u64,
        queue: String,
        payload: Vec<u8>,
        expires_at: Instant,
    ) {
        self.outbox
            .insert(id, Message { id, queue, payload, expires_at, isolation: Isolation::Batched });
    }

    fn settle(&mut self, id: u64, outcome: Outcome) {
        if let Some(caller) = self.calls.remove(&id) {
            let _ = caller.send(outcome);
        }
    }

    /// Returns the messages of each push, and whether a pop may join them.
    fn take_batch(&mut self) -> (Vec<Vec<Message>>, bool) {
        let (mut pushes, mut bytes) = (Vec::<Vec<Message>>::new(), 0);
        for _ in 0..BATCH_MESSAGES {
            let Some(entry) = self.outbox.first_entry() else {
                break;
            };
            bytes += entry.get().payload.len();
            let is_alone = entry.get().isolation == Isolation::OwnExchange;
            if !pushes.is_empty() && (is_alone || bytes > BATCH_BYTES) {
                break;
            }
            let next = entry.remove();
            if is_alone {
                return (vec![vec![next]], false);
            }
            let is_batched = |message: &Message| message.isolation == Isolation::Batched;
            match pushes.iter_mut().rfind(|push| push[0].queue == next.queue) {
                Some(push) if is_batched(&push[0]) && is_batched(&next) => push.push(next),
                _ => pushes.push(vec![next]),
            }
        }
        (pushes, true)
    }
}

/// Counts a received message against its consumer's capacity until dropped.
pub(crate) struct Permit(pub(crate) Arc<Channel>);

impl Drop for Permit {
    fn drop(&mut self) {
        self.0.update(|state| state.permits -= 1);
    }
}

/// The primary connection pushes and polls. The secondary pushes while the primary polls.
pub(crate) struct Channel {
    role: Role,
    /// The JSON fields that select the queue and group to pop.
    source: String,
    state: Mutex<State>,
    primary: Notify,
    secondary: Notify,
}

impl Channel {
    pub(crate) fn new(role: Role, source: String) -> Arc<Channel> {
        Arc::new(Channel {
            role,
            source,
            state: Mutex::default(),
            primary: Notify::new(),
            secondary: Notify::new(),
        })
    }

    pub(crate) fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().expect("not poisoned")
    }

    /// Changes the state and wakes the connections that can act on it.
    pub(crate) fn update<T>(&self, change: impl FnOnce(&mut State) -> T) -> T {
        let mut state = self.state();
        let result = change(&mut state);
        if state.closing || !state.polling {
            self.primary.notify_one();
        }
        if state.closing || self.has_work(&state, false) {
            self.secondary.notify_one();
        }
        result
    }

    /// Returns the number of messages to pop.
    fn demand(&self, state: &State) -> usize {
        match self.role {
            Role::Requester { .. } if !state.calls.is_empty() => BATCH_MESSAGES,
            Role::Consumer { capacity, .. } if !state.closing => {
                let in_use = state.permits + state.outbox.len();
                capacity.saturating_sub(in_use).min(BATCH_MESSAGES)
            }
            _ => 0,
        }
    }

    fn has_work(&self, state: &State, primary: bool) -> bool {
        if state.outbox.is_empty() {
            return primary && self.demand(state) > 0;
        }
        primary || state.polling || state.closing
    }

    /// Runs until the channel is closing, all permits are dropped and the outbox is empty.
    pub(crate) async fn run(self: Arc<Self>, brokers: Arc<Brokers>) {
        tokio::join!(
            self.drive(&brokers, true, &self.primary),
            self.drive(&brokers, false, &self.secondary)
        );
    }

    async fn drive(self: &Arc<Self>, brokers: &Brokers, primary: bool, wakeup: &Notify) {
        let (mut connection, mut backoff) = (None::<Connection<'_>>, BACKOFF_MIN);
        loop {
            let (has_work, may_stop) = {
                let state = self.state();
                (self.has_work(&state, primary), state.closing && state.permits == 0)
            };
            if !has_work {
                if may_stop {
                    return;
                }
                wakeup.notified().await;
                continue;
            }
            connection.take_if(|connection| !connection.is_usable());
            let attempt = async {
                let open = match connection.take() {
                    Some(open) => open,
                    None => brokers.connect().await?,
                };
                self.exchange(connection.insert(open), primary).await
            };
            if let Err(error) = attempt.await {
                self.on_error(error);
                sleep(backoff.mul_f32(0.5 + fastrand::f32() / 2.0)).await;
                backoff = BACKOFF_MAX.min(2 * backoff);
                self.state().polling &= !primary;
            } else {
                (self.state().last_error, backoff) = (None, BACKOFF_MIN);
                // Lets the callers and handlers that just woke up add to the next batch.
                tokio::task::yield_now().await;
            }
        }
    }

    fn on_error(&self, error: Error) {
        let state = &mut *self.state();
        if let Some(starting) = state.starting.take() {
            let _ = starting.send(Err(error.clone()));
        } else if state.last_error.is_none() {
            tracing::warn!(%error, "broker request failed; retrying");
        }
        match error {
            // The lost response may have contained the reply to any request that was sent.
            Error::OutcomeUnknown(_) => {
                let is_sent = |id: &u64, _: &mut _| !state.outbox.contains_key(id);
                for (_, caller) in state.calls.extract_if(.., is_sent) {
                    let _ = caller.send(Err(error.clone()));
                }
            }
            Error::Unavailable(_) if state.closing => state.outbox.clear(),
            _ => {}
        }
        state.last_error = Some(error);
    }

    fn encode(&self, pushes: &[Vec<Message>], demand: usize) -> io::Result<Vec<u8>> {
        let bytes = pushes.iter().flatten().map(|item| item.payload.len() + 32);
        let (mut out, now) = (Vec::with_capacity(256 + bytes.sum::<usize>()), Instant::now());
        out.extend(br#"{"pushes":["#);
        for messages in pushes {
            out.extend(br#"{"queue":"#);
            serde_json::to_writer(&mut out, &messages[0].queue)?;
            if let Role::Requester { partitions } = self.role
                && partitions > 1
            {
                write!(out, r#","partition":"{}""#, fastrand::u32(..partitions))?;
            }
            out.extend(br#","messages":["#);
            for message in messages {
                let ttl_ms = (message.expires_at - now).as_millis() as u64 + TTL_MARGIN_MS;
                write!(out, r#"{{"ttlMs":{ttl_ms},"payload":"#)?;
                out.extend(&message.payload);
                out.extend(b"},");
            }
            out.pop();
            out.extend(b"]},");
        }
        out.pop_if(|last| *last == b',');
        out.push(b']');
        if demand > 0 {
            let (source, wait) = (&self.source, self.state().starting.is_none());
            let timeout_ms = pushes.first().map_or(POLL_MS, |_| POLL_WITH_PUSHES_MS);
            write!(out, r#","pop":{{{source},"autoAck":true,"batch":{demand},"#)?;
            write!(out, r#""wait":{wait},"timeout":{timeout_ms}}}"#)?;
        }
        out.push(b'}');
        Ok(out)
    }

    /// Sends one batch. Returns an error if its pop fails.
    async fn exchange(
        self: &Arc<Self>,
        connection: &mut Connection<'_>,
        primary: bool,
    ) -> Result<(), Error> {
        let (pushes, demand) = self.update(|state| {
            let (pushes, may_pop) = state.take_batch();
            let demand = if primary && may_pop { self.demand(state) } else { 0 };
            state.polling |= demand > 0;
            (pushes, demand)
        });
        if pushes.is_empty() && demand == 0 {
            return Ok(());
        }
        let body = self.encode(&pushes, demand).expect("writes to memory");
        let response = connection.request("POST", "exchange", &body).await;
        let has_envelopes = !matches!(self.role, Role::Consumer { has_envelopes: false, .. });
        let response = response.and_then(|body| {
            wire::parse_exchange(body, has_envelopes)
                .filter(|it| it.pushes.len() == pushes.len() && it.pop.is_some() == (demand > 0))
                .ok_or_else(|| Error::OutcomeUnknown("malformed response".to_owned()))
        });
        let response = match response {
            Ok(response) => response,
            Err(error) => {
                if let Error::OutcomeUnknown(_) = error {
                    connection.fail_over();
                }
                let messages = Vec::from_iter(pushes.into_iter().flatten());
                let is_invalid =
                    matches!(error, Error::Rejected { status, .. } if [400, 413].contains(&status));
                if is_invalid && messages.len() + demand.min(1) > 1 {
                    self.state().polling &= !primary;
                    self.requeue(messages, Isolation::OwnExchange);
                    return Ok(());
                }
                self.finish_push(&messages, Err(error.clone()));
                return if demand > 0 { Err(error) } else { Ok(()) };
            }
        };
        for (messages, part) in pushes.into_iter().zip(response.pushes) {
            if part.code == "queue_full" && messages.len() > 1 {
                self.requeue(messages, Isolation::OwnPush);
            } else {
                self.finish_push(&messages, part.check());
            }
        }
        if let Some(pop) = response.pop {
            pop.check()?;
            self.finish_poll(pop.messages);
        }
        Ok(())
    }

    fn requeue(&self, messages: Vec<Message>, isolation: Isolation) {
        let are_replies = matches!(self.role, Role::Consumer { .. });
        self.update(|state| {
            for mut message in messages {
                if are_replies || state.calls.contains_key(&message.id) {
                    message.isolation = isolation;
                    state.outbox.insert(message.id, message);
                }
            }
        });
    }

    fn finish_push(&self, messages: &[Message], result: Result<(), Error>) {
        for message @ Message { id, .. } in messages {
            match (&self.role, &result) {
                (Role::Consumer { .. }, Err(error)) => self.on_reply_failed(message, error),
                (_, Err(error)) => self.state().settle(*id, Err(error.clone())),
                (Role::Publisher, Ok(())) => self.state().settle(*id, Ok(None)),
                (_, Ok(())) => {}
            }
        }
    }

    /// A short error may be accepted where the reply was not, and spares the caller its timeout.
    fn on_reply_failed(&self, message: &Message, error: &Error) {
        tracing::warn!(%error, inbox = message.queue, "cannot reply");
        if let Error::Rejected { .. } = error
            && let Ok(reply) = serde_json::from_slice::<Envelope<'_>>(&message.payload)
            && let (Some(id), None) = (reply.id, reply.error)
        {
            let payload = wire::error_reply(id, &format!("reply rejected: {error}"));
            let queue = message.queue.clone();
            self.update(|state| state.enqueue(message.id, queue, payload, message.expires_at));
        }
    }

    fn finish_poll(self: &Arc<Self>, messages: Vec<Popped<Envelope<'_>>>) {
        let mut state = self.state();
        state.polling = false;
        if let Some(starting) = state.starting.take() {
            let _ = starting.send(Ok(()));
        }
        if let Role::Consumer { deliver, .. } = &self.role {
            state.permits += messages.len();
            drop(state);
            for Popped { payload } in messages {
                deliver(payload, Permit(Arc::clone(self)));
            }
        } else {
            for Popped { payload: reply } in messages {
                if let Ok(id) = wire::decode(reply.id) {
                    let outcome = match reply.error {
                        None => Ok(reply.data.map(RawValue::to_owned)),
                        Some(error) => Err(Error::Handler(
                            wire::decode(Some(error)).unwrap_or_else(|_| error.to_string()),
                        )),
                    };
                    state.settle(id, outcome);
                }
            }
        }
    }
}

//! Pushes that are blocked until queue capacity has been freed.
//!
//! `push` blocks a push here. An `ExpireDone` message or a deadline then calls
//! [`Shard::retry_blocked`], which replies to it or blocks it again.
//!
//! A push blocks when it would be rejected but for expired messages that are on another shard,
//! or are too many for one event. It is *postponed* if other pushes have used up the event's work
//! limit (its *steps*). Later pushes to that queue on this shard wait behind it, which preserves
//! their order. The memory of blocked pushes is limited, and so are the time and the number of
//! attempts without progress.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use hashbrown::HashMap;

use super::PushOutcome;
use super::capacity::CapacityRequest;
use crate::registry::OverheadCharge;
use crate::shard::Shard;
use crate::shard::event::{Event, SLICE_INTERVAL_MS};
use crate::shard::partition::Progress;
use crate::shard::queue::name_index::{NameRef, QueueName};
use crate::shard::store::deadlines::DeadlineKind;
use crate::types::{Push, Reply};
use queen_types::{MonoTime, RequestError, RequestId, TenantId, limits};

/// Competing pushes can take the freed capacity, so retrying does not guarantee progress.
const ATTEMPTS_MAX: u32 = 64;
const RETRY_INTERVAL_MS: u64 = 20;
/// Long enough to outlast a pause of another thread.
const TIMEOUT_MS: u64 = 1_250;

/// The memory of a blocked push besides its payloads, with names of the greatest length.
const PUSH_BYTES: usize = size_of::<BlockedPush>() + 2 * limits::NAME_BYTES_MAX;
/// Likewise for each of its messages.
const MESSAGE_BYTES: usize = 64;

/// The blocked pushes of all shards may take twice the broker's payload budget, and this much on each.
const SHARD_BYTES_MIN: u64 = 16 << 20;

const _: () = assert!(RETRY_INTERVAL_MS < TIMEOUT_MS);

#[derive(Debug)]
struct BlockedPush {
    request_id: RequestId,
    push: Push<'static>,
    needed: CapacityRequest,
    /// The push is rejected after this time, unless [`BlockedQueue::extended_until`] is later.
    deadline: MonoTime,
    attempts: u32,
    /// Held by the pushes that have waited behind another.
    _charge: Option<OverheadCharge>,
}

/// The blocked pushes of one queue, in arrival order. Only the first has been attempted.
#[derive(Debug)]
struct BlockedQueue {
    tenant: TenantId,
    name: Arc<str>,
    pushes: VecDeque<BlockedPush>,
    /// When to retry the first push if no reply arrives.
    retry_at: MonoTime,
    /// The last attempt was postponed. That wait does not count towards a timeout.
    is_postponed: bool,
    /// No push times out before this time.
    extended_until: MonoTime,
}

/// All blocked pushes of a shard, by queue name and by *token*: a number that identifies a queue's
/// blocked pushes in `Expire` messages and deadlines.
#[derive(Debug, Default)]
pub(crate) struct BlockedPushes {
    queues: BTreeMap<u64, BlockedQueue>,
    by_name: HashMap<QueueName, u64>,
    last_token: u64,
    /// The sum of [`memory_bytes`].
    bytes: usize,
}

impl BlockedPushes {
    /// Number of queues with blocked pushes.
    pub(crate) fn len(&self) -> usize {
        self.queues.len()
    }

    /// Returns the queue's token if it has blocked pushes.
    pub(crate) fn token(&self, tenant: TenantId, name: &str) -> Option<u64> {
        if self.queues.is_empty() {
            return None;
        }
        self.by_name.get(&NameRef(tenant, name)).copied()
    }

    pub(crate) fn retry_at(&self, token: u64) -> Option<MonoTime> {
        self.queues.get(&token).map(|blocked| blocked.retry_at)
    }

    pub(crate) fn next_token(&mut self) -> u64 {
        self.last_token += 1;
        self.last_token
    }
}

impl Shard {
    /// Blocks a push to a queue that has no blocked pushes yet.
    pub(super) fn block_push(
        &mut self,
        now: MonoTime,
        tenant: TenantId,
        request_id: RequestId,
        push: &mut Push<'_>,
        needed: CapacityRequest,
    ) {
        self.blocked.bytes += memory_bytes(&needed);
        let blocked = BlockedQueue {
            tenant,
            name: push.queue.as_str().into(),
            pushes: VecDeque::from([blocked_push(now, request_id, push, needed, None)]),
            retry_at: MonoTime::NEVER,
            is_postponed: needed.is_postponed,
            extended_until: now,
        };
        self.schedule_retry(retry_time(now, &needed), needed.token, blocked);
    }

    /// Appends a push to those already blocked. Fails if there are too many.
    pub(super) fn block_behind(
        &mut self,
        now: MonoTime,
        tenant: TenantId,
        token: u64,
        request_id: RequestId,
        push: &mut Push<'_>,
    ) -> Result<(), RequestError> {
        let needed = CapacityRequest::new(push, token);
        let charge = self.store.charge_waiting(tenant, memory_bytes(&needed))?;
        let share_bytes =
            2 * self.store.registry.config().broker_bytes / u64::from(self.store.settings.shards);
        let blocked = self.blocked.queues.get_mut(&token).expect("a request is waiting");
        if self.blocked.bytes as u64 >= share_bytes.max(SHARD_BYTES_MIN)
            || (!blocked.is_postponed && blocked.pushes.len() >= limits::BLOCKED_PUSHES_MAX)
        {
            return Err(TOO_MANY_PUSHES);
        }
        self.blocked.bytes += memory_bytes(&needed);
        blocked.pushes.push_back(blocked_push(now, request_id, push, needed, charge));
        Ok(())
    }

    /// Stores the blocked pushes and arms their retry deadline.
    fn schedule_retry(&mut self, retry_at: MonoTime, token: u64, mut blocked: BlockedQueue) {
        blocked.retry_at = retry_at;
        self.store.deadlines.insert(blocked.retry_at, DeadlineKind::BlockedPush(token));
        let name = QueueName(blocked.tenant, Arc::clone(&blocked.name));
        self.blocked.by_name.insert(name, token);
        self.blocked.queues.insert(token, blocked);
    }

    /// Retries a queue's blocked pushes in order until one blocks again. If the step limit is
    /// reached, the rest are rescheduled.
    pub(crate) fn retry_blocked(&mut self, event: &mut Event<'_>, token: u64) -> Progress {
        let Some(mut blocked) = self.blocked.queues.remove(&token) else {
            return Progress::Finished;
        };
        let name = NameRef(blocked.tenant, &blocked.name);
        self.blocked.by_name.remove(&name);
        if blocked.is_postponed {
            blocked.extended_until = event.now.after_ms(TIMEOUT_MS);
        }
        for _ in 0..limits::BLOCKED_STEP_MAX {
            let Some(mut first) = blocked.pushes.pop_front() else {
                return Progress::Finished;
            };
            let queue_length = first.needed.queue_length;
            let deadline = first.deadline.max(blocked.extended_until);
            let result = if first.attempts >= ATTEMPTS_MAX || deadline <= event.now {
                Err(EXPIRY_TIMEOUT)
            } else {
                self.try_push(
                    event,
                    first.request_id,
                    blocked.tenant,
                    &mut first.push,
                    &mut first.needed,
                )
            };
            if !matches!(result, Ok(PushOutcome::Blocked)) {
                self.blocked.bytes -= memory_bytes(&first.needed);
            }
            let reply = match result {
                Ok(PushOutcome::Stored(pushed)) => Reply::Pushed(pushed),
                Ok(PushOutcome::AwaitsEviction) => continue,
                Err(err) => {
                    let messages = first.needed.total.messages;
                    self.store.count_rejected(
                        event.now,
                        blocked.tenant,
                        &blocked.name,
                        messages,
                        &err,
                    );
                    Reply::Rejected(err)
                }
                Ok(PushOutcome::Blocked) => {
                    let needed = first.needed;
                    let is_retry = queue_length < u64::MAX;
                    first.attempts += u32::from(!needed.is_postponed);
                    if is_retry && needed.queue_length < queue_length {
                        blocked.extended_until = event.now.after_ms(TIMEOUT_MS);
                        first.attempts = 0;
                    }
                    blocked.is_postponed = needed.is_postponed;
                    blocked.pushes.push_front(first);
                    self.schedule_retry(retry_time(event.now, &needed), token, blocked);
                    return Progress::Finished;
                }
            };
            event.reply(first.request_id, reply);
        }
        if blocked.pushes.is_empty() {
            return Progress::Finished;
        }
        self.schedule_retry(event.now, token, blocked);
        Progress::OutOfSteps
    }
}

const EXPIRY_TIMEOUT: RequestError = RequestError::Overloaded {
    text: "timed out removing the queue's expired or abandoned messages; retry shortly",
};

const TOO_MANY_PUSHES: RequestError =
    RequestError::Overloaded { text: "too many pushes are waiting for this queue; retry shortly" };

fn memory_bytes(needed: &CapacityRequest) -> usize {
    PUSH_BYTES + needed.total.messages as usize * MESSAGE_BYTES + needed.total.bytes as usize
}

fn retry_time(now: MonoTime, needed: &CapacityRequest) -> MonoTime {
    now.after_ms(if needed.steps == 0 { SLICE_INTERVAL_MS } else { RETRY_INTERVAL_MS })
}

fn blocked_push(
    now: MonoTime,
    request_id: RequestId,
    push: &mut Push<'_>,
    needed: CapacityRequest,
    charge: Option<OverheadCharge>,
) -> BlockedPush {
    let detached = Push {
        queue: push.queue.clone(),
        partition: push.partition.clone(),
        payloads: std::mem::take(&mut push.payloads),
        ttls_ms: std::mem::take(&mut push.ttls_ms),
    };
    BlockedPush {
        request_id,
        push: detached.into_owned(),
        needed,
        deadline: now.after_ms(TIMEOUT_MS),
        attempts: 0,
        _charge: charge,
    }
}

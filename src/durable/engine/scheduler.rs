//! The leader's state machine: decides which requests are planned, blocked or parked.
//!
//! To *plan* a request is to validate it and apply it to the cache, adding its writes to a batch. A
//! request is *blocked* while it waits for a cache load, a task (database work that a worker runs
//! for it) or an earlier request. A long poll is *parked* while it waits for messages.
//!
//! The scheduler performs no I/O, and reads a clock only to measure how long a request took to
//! reach it. Its driver repeats four phases: deliver finished jobs and new requests,
//! [`Scheduler::plan`] a batch, commit it, and report the outcome with [`Scheduler::finish`]. A
//! blocked request delays only later requests that share one of its [`order_keys`], such as pushes
//! to the same partition. Tenants take turns, and share the limits on requests fairly.

use std::collections::BTreeSet;
use std::ops::Range;

use hashbrown::HashMap;
use hashlink::{LinkedHashMap, LinkedHashSet};

use super::EngineRequest;
use super::budget::{EngineBudget, PinBudget};
use super::dispatch::{self, Planned, delays_successors, order_keys};
use super::pacer::ExpiryPacer;
use super::run_queue::RunQueue;
use super::waiters::Waiters;
use super::workers::{EngineJob, FinishedJob, TaskJob};
use crate::admin::LockScope;
use crate::cache::{Cache, CacheEntry, Load, LoadJob, Loaded, QueueChange};
use crate::queue::batch::{IdGenerator, PendingBatch};
use crate::queue::planner::{Blocked, DurableSettings, Needs, Planner};
use crate::queue::task::{Locks, Scratch, StepOutcome, TaskKind, Ticket};
use crate::retention::schedule::Changes;
use crate::storage::{QueueName, Timer};
use crate::types::{Command, DueKind, PopTarget, Reply};
use queen_postgres::DbError;
use queen_types::limits::{
    DURABLE_LONG_POLLS_MAX, DURABLE_WAIT_MS_MAX, HALF_CLOSE_WINDOW_MS, REQUEST_GROUPS_MAX,
};
use queen_types::{RequestError, RequestId, TenantId};

/// With more requests than this in progress, excluding long polls, one that blocks is rejected.
const BLOCKED_REQUESTS_MAX: usize = 16_384;
/// How long a request may be blocked, not counting a task of its own.
const BLOCKED_TIMEOUT_US: i64 = 60_000_000;
/// A tenant with at most this many requests in progress and loads in a batch shares its jobs with
/// other tenants, which saves round trips. The jobs of a busier one wait for its turns.
const SHARED_JOB_LOADS_MAX: usize = 32;

const TOO_MANY_LONG_POLLS: RequestError = RequestError::Overloaded {
    text: "too many long polls are waiting; retry shortly, or use fewer consumers",
};

/// How a request ended.
#[derive(Debug)]
pub(super) enum RequestOutcome {
    /// The command's reply, if it has one.
    Done(Option<Result<Reply, RequestError>>),
    /// The request had no effect.
    Failed(DbError),
    /// The request may have been committed.
    Unknown(DbError),
}

/// A planned batch.
#[derive(Default)]
pub(super) struct Batch {
    pub(super) pending: PendingBatch,
    /// Finished requests, whose outcomes are released once the batch has committed.
    done: Vec<(Box<Entry>, RequestOutcome)>,
    /// Unfinished requests that depend on the commit, because they added writes or start a task.
    contributors: LinkedHashSet<Ticket>,
    loads: Vec<(TenantId, Load)>,
    /// Loads that no request waits for.
    prefetch: Vec<(TenantId, Load)>,
    tasks: Vec<TaskJob>,
    /// Requests that paused their work and continue in the next batch.
    yielded: Vec<Ticket>,
    planned_us: i64,
    /// Whether a client's request finished in this batch or is runnable for the next one.
    has_clients: bool,
}

impl Batch {
    /// Even a reply without writes needs a commit, which proves that the cache is authoritative.
    pub(super) fn needs_commit(&self) -> bool {
        !self.done.is_empty() || self.pending.writes.rows() > 0
    }

    pub(super) fn requests(&self) -> usize {
        self.done.len() + self.contributors.len()
    }
}

/// A request in progress.
struct Entry {
    ticket: Ticket,
    request: EngineRequest,
    /// From arrival until a long poll times out. Empty for other requests.
    wait_us: Range<i64>,
    sent_us: i64,
    scratch: Scratch,
    /// Cache entries that must not be evicted while the request waits.
    pins: Vec<CacheEntry>,
    /// The request's keys in [`Scheduler::order`].
    order_keys: Vec<u64>,
    /// The request's wake-up time in [`Scheduler::timers`].
    timer_us: Option<i64>,
    running_task: Option<TaskKind>,
    /// The largest batch that the request may join. Halved to isolate a request that fails.
    batch_requests_max: usize,
}

impl Entry {
    fn is_long_poll(&self) -> bool {
        self.request.command.is_long_poll()
    }

    /// Whether a client chose the queues, and can name fewer. Spooled messages and due timers have
    /// been accepted already, so they are never rejected.
    fn can_be_split(&self) -> bool {
        matches!(
            *self.request.command,
            Command::Push(_)
                | Command::Ack(_)
                | Command::AckAndPop { .. }
                | Command::Transaction(_)
                | Command::Cycle(_)
        )
    }
}

/// An event that blocked requests wait for.
#[derive(PartialEq, Eq, Hash)]
enum Event {
    Loaded(Load),
    /// A request, or its task, has ended, or the task's lock has begun to admit pushes.
    Released(Ticket),
}

pub(super) struct Scheduler {
    settings: DurableSettings,
    pub(super) cache: Cache,
    /// Whether due timers may be delivered, which the pause switches control.
    pub(super) fires_timers: bool,
    ids: IdGenerator,
    locks: Locks,
    /// [`Cache::next_id`] as stored in the database.
    stored_next_id: i64,
    last_ticket: Ticket,
    entries: HashMap<Ticket, Box<Entry>>,
    /// Counts the entries other than long polls.
    request_budget: EngineBudget,
    pub(super) long_poll_budget: EngineBudget,
    pub(super) pin_budget: PinBudget,
    /// Spurious entries are harmless.
    runnable: RunQueue,
    blocked: HashMap<Event, BTreeSet<Ticket>>,
    /// The order keys of blocked requests.
    order: BTreeSet<(u64, Ticket)>,
    /// Wake-up times of blocked and parked requests. Unrelated to the timers that clients schedule.
    timers: BTreeSet<(i64, Ticket)>,
    waiters: Waiters,
    pacer: ExpiryPacer,
    long_polls: HashMap<RequestId, Ticket>,
    /// Output: requests that have ended.
    pub(super) completed: Vec<(EngineRequest, RequestOutcome)>,
    /// Output: work for the database workers.
    pub(super) jobs: Vec<EngineJob>,
    /// Committed changes that the driver passes on to retention.
    pub(super) changes: Changes,
}

impl Scheduler {
    pub(super) fn new(settings: DurableSettings, next_id: i64) -> Scheduler {
        let has_tenancy = settings.has_tenancy;
        Scheduler {
            request_budget: EngineBudget::new(BLOCKED_REQUESTS_MAX, has_tenancy),
            long_poll_budget: EngineBudget::new(DURABLE_LONG_POLLS_MAX, has_tenancy),
            pin_budget: PinBudget::new(
                PinBudget::limit_bytes(settings.cache, settings.pop_max_bytes),
                has_tenancy,
            ),
            cache: Cache::new(settings.cache, next_id, has_tenancy),
            waiters: Waiters::new(settings.waiting.clone()),
            pacer: ExpiryPacer::default(),
            settings,
            fires_timers: true,
            ids: IdGenerator::default(),
            locks: Locks::default(),
            stored_next_id: next_id,
            last_ticket: 0,
            entries: HashMap::new(),
            runnable: RunQueue::default(),
            blocked: HashMap::new(),
            order: BTreeSet::new(),
            timers: BTreeSet::new(),
            long_polls: HashMap::new(),
            completed: Vec::new(),
            jobs: Vec::new(),
            changes: Changes::default(),
        }
    }

    pub(super) fn waiting_pops(&self) -> usize {
        self.waiters.len()
    }

    pub(super) fn runnable(&self) -> usize {
        self.runnable.len()
    }

    /// The next time at which [`Scheduler::plan`] has work, unless a request or job arrives first.
    pub(super) fn next_deadline_us(&self) -> Option<i64> {
        if self.runnable() > 0 || !self.cache.signals.is_empty() {
            return Some(0);
        }
        let timer_us = self.timers.first().map(|(time_us, _)| *time_us);
        timer_us.into_iter().chain(self.cache.next_deadline_us()).min()
    }

    pub(super) fn submit(&mut self, request: EngineRequest, now_us: i64) {
        self.cache.activity.set_time(now_us);
        let sent_us = now_us - request.sent_at.elapsed().as_millis() as i64 * 1_000;
        let wait_ms = match &*request.command {
            Command::Cancel { request_id } => {
                if let Some(&ticket) = self.long_polls.get(request_id) {
                    self.remove(ticket);
                }
                return;
            }
            Command::EndWait { request_id } => {
                if let Some(&ticket) = self.long_polls.get(request_id) {
                    let entry = self.entries.get_mut(&ticket).expect("long polls are entries");
                    // A slow commit delays both commands, so their arrival times would mislead.
                    if sent_us - entry.sent_us > HALF_CLOSE_WINDOW_MS as i64 * 1_000
                        && let Command::Pop(pop) = &*entry.request.command
                    {
                        let reply = Reply::empty_pop(&pop.group);
                        return self.complete(ticket, RequestOutcome::Done(Some(Ok(reply))));
                    }
                    entry.wait_us.end = entry.wait_us.end.min(now_us);
                    self.wake([ticket]);
                }
                return;
            }
            Command::Pop(pop)
                if pop.wait_ms.is_some() && !self.long_poll_budget.fits(request.tenant, 1) =>
            {
                let outcome = RequestOutcome::Done(Some(Err(TOO_MANY_LONG_POLLS)));
                return self.completed.push((request, outcome));
            }
            Command::Pop(pop) => pop.wait_ms.unwrap_or(0).min(DURABLE_WAIT_MS_MAX),
            _ => 0,
        };
        self.last_ticket += 1;
        self.insert(Box::new(Entry {
            ticket: self.last_ticket,
            sent_us,
            request,
            wait_us: now_us..now_us + wait_ms as i64 * 1_000,
            scratch: Scratch::default(),
            pins: Vec::new(),
            order_keys: Vec::new(),
            timer_us: None,
            running_task: None,
            batch_requests_max: usize::MAX,
        }));
    }

    fn submit_timers(&mut self, timers: Vec<Timer>, now_us: i64) {
        let tenant = timers[0].key.tenant;
        let request = EngineRequest::new(RequestId::NONE, tenant, Command::DeferredTimers);
        self.submit(request, now_us);
        let entry = self.entries.get_mut(&self.last_ticket);
        entry.expect("it was submitted").scratch.deferred_timers = timers;
    }

    fn insert(&mut self, entry: Box<Entry>) {
        let tenant = entry.request.tenant;
        if entry.is_long_poll() {
            self.long_polls.insert(entry.request.request_id, entry.ticket);
            self.long_poll_budget.add(tenant, 1);
        } else {
            self.request_budget.add(tenant, 1);
        }
        self.runnable.push(tenant, entry.ticket);
        self.entries.insert(entry.ticket, entry);
    }

    /// Removes a request from every index, and wakes the requests that waited for it.
    fn remove(&mut self, ticket: Ticket) -> Option<Box<Entry>> {
        self.set_timer(ticket, None);
        let mut entry = self.entries.remove(&ticket)?;
        self.cache.usage.unpin(std::mem::take(&mut entry.pins));
        self.pin_budget.release(ticket);
        for key in entry.order_keys.drain(..) {
            self.order.remove(&(key, ticket));
        }
        if entry.is_long_poll() {
            self.long_polls.remove(&entry.request.request_id);
            self.long_poll_budget.remove(entry.request.tenant, 1);
        } else {
            self.request_budget.remove(entry.request.tenant, 1);
        }
        if let Command::Pop(pop) = &*entry.request.command {
            self.cache.record_pop(entry.request.tenant, &pop.target);
        }
        self.wake(self.waiters.successor(ticket));
        self.waiters.remove(ticket);
        self.notify(&Event::Released(ticket));
        Some(entry)
    }

    fn complete(&mut self, ticket: Ticket, outcome: RequestOutcome) {
        let entry = self.remove(ticket);
        self.completed.extend(entry.map(|entry| (entry.request, outcome)));
    }

    fn wake(&mut self, tickets: impl IntoIterator<Item = Ticket>) {
        for ticket in tickets {
            if let Some(entry) = self.entries.get(&ticket) {
                self.runnable.push(entry.request.tenant, ticket);
            }
        }
    }

    fn notify(&mut self, event: &Event) {
        if let Some(tickets) = self.blocked.remove(event) {
            self.wake(tickets);
        }
    }

    fn set_timer(&mut self, ticket: Ticket, time_us: Option<i64>) {
        if let Some(entry) = self.entries.get_mut(&ticket) {
            if let Some(previous_us) = std::mem::replace(&mut entry.timer_us, time_us) {
                self.timers.remove(&(previous_us, ticket));
            }
            self.timers.extend(time_us.map(|time_us| (time_us, ticket)));
        }
    }

    /// Plans runnable requests, and the long polls that they wake, until the batch is full.
    pub(super) fn plan(&mut self, now_us: i64) -> Batch {
        self.cache.advance_to(now_us);
        while let Some(&(_, ticket)) = self.timers.first().filter(|(time_us, _)| *time_us <= now_us)
        {
            self.set_timer(ticket, None);
            self.wake([ticket]);
        }
        let mut batch = Batch::default();
        let mut requests_max = usize::MAX;
        while let Some(ticket) = self.next_runnable() {
            requests_max = requests_max.min(self.entries[&ticket].batch_requests_max);
            if batch.pending.is_full() || batch.requests() >= requests_max {
                break;
            }
            self.runnable.pop_front();
            let request = &self.entries[&ticket].request;
            let tenant = request.tenant;
            let cost_before = batch.pending.cost();
            match &*request.command {
                Command::Due(step)
                    if step.kind == DueKind::ExpiredMessages && now_us < self.pacer.resume_us() =>
                {
                    self.set_timer(ticket, Some(self.pacer.resume_us()))
                }
                _ => self.attempt(ticket, &mut batch, now_us),
            }
            self.runnable.charge(tenant, batch.pending.cost() - cost_before);
        }
        self.wake(std::mem::take(&mut batch.yielded));
        let runnable = self.runnable.iter().filter_map(|one| self.entries.get(one));
        batch.has_clients = (batch.done.iter().map(|(entry, _)| entry))
            .chain(runnable)
            .any(|entry| entry.request.request_id != RequestId::NONE);
        batch.planned_us = now_us;
        batch.pending.seal(&mut self.cache, &self.settings.cipher, now_us);
        if self.cache.next_id != self.stored_next_id
            && (batch.needs_commit() || !batch.tasks.is_empty())
        {
            batch.pending.writes.next_id = Some(self.cache.next_id);
        }
        batch
    }

    fn next_runnable(&mut self) -> Option<Ticket> {
        if !self.cache.signals.is_empty() {
            let woken = self.waiters.matching(self.cache.signals.drain(..).rev());
            self.wake(woken);
        }
        loop {
            let ticket = self.runnable.front()?;
            if self.entries.get(&ticket).is_some_and(|entry| entry.running_task.is_none()) {
                return Some(ticket);
            }
            self.runnable.pop_front();
        }
    }

    /// The latest earlier request that is blocked and shares an order key with this one.
    fn predecessor(&self, ticket: Ticket) -> Option<Ticket> {
        if self.order.is_empty() {
            return None;
        }
        let request = &self.entries[&ticket].request;
        let keys = order_keys(request.tenant, &request.command).into_iter();
        keys.filter_map(|key| Some(self.order.range((key, 0)..(key, ticket)).next_back()?.1)).max()
    }

    /// Tries to plan one request, which then finishes, parks or blocks.
    fn attempt(&mut self, ticket: Ticket, batch: &mut Batch, now_us: i64) {
        let needs = Needs { predecessor: self.predecessor(ticket), ..Needs::default() };
        let entry = self.entries.get_mut(&ticket).expect("it is runnable");
        self.cache.usage.unpin(std::mem::take(&mut entry.pins));
        self.pin_budget.refund(ticket);
        entry.request.slot = None;
        let tenant = entry.request.tenant;
        let rows_before = batch.pending.writes.rows();
        batch.pending.work += 1;
        let mut planner = Planner {
            settings: &self.settings,
            cache: &mut self.cache,
            batch: &mut batch.pending,
            ids: &mut self.ids,
            locks: &self.locks,
            scratch: &mut entry.scratch,
            needs,
            fires_timers: self.fires_timers,
            tenant,
            peer: entry.request.request_id.peer(),
            now_us,
            sent_us: entry.sent_us,
        };
        let planned =
            dispatch::plan(&mut planner, &mut entry.request, entry.wait_us.clone(), &self.waiters);
        planner.trim_overflowed();
        let mut needs = planner.needs;
        batch.loads.extend(needs.loads.iter().map(|load| (tenant, load.clone())));
        batch.prefetch.extend(needs.prefetch.drain(..).map(|load| (tenant, load)));
        match planned {
            Ok(Planned::Done(reply)) => {
                batch.contributors.remove(&ticket);
                for timers in needs.deferred_timers {
                    self.submit_timers(timers, now_us);
                }
                if let Some(entry) = self.remove(ticket) {
                    batch.done.push((entry, RequestOutcome::Done(reply)));
                }
                return;
            }
            Ok(Planned::Parked { until_us, left_messages }) => {
                self.pin_budget.release(ticket);
                if let Command::Pop(pop) = &*entry.request.command {
                    // These entries hold the deadlines and subscriptions that will wake the pop.
                    entry.pins = self.cache.usage.pin_touched(|one| match one {
                        CacheEntry::Partition(_) => {
                            matches!(pop.target, PopTarget::Partition { .. })
                        }
                        _ => matches!(one, CacheEntry::Queue(_) | CacheEntry::Discovery(_)),
                    });
                    self.waiters.insert(ticket, tenant, pop);
                }
                self.set_timer(ticket, Some(until_us));
                self.wake(self.waiters.successor(ticket).filter(|_| left_messages));
            }
            Err(Blocked) => self.block(ticket, needs, batch, now_us),
        }
        if batch.pending.writes.rows() > rows_before {
            batch.contributors.replace(ticket);
        }
    }

    /// Records the task, earlier request or loads that a request waits for. Rejects the request
    /// instead if it has timed out or too many are in progress.
    fn block(&mut self, ticket: Ticket, mut needs: Needs, batch: &mut Batch, now_us: i64) {
        let entry = self.entries.get_mut(&ticket).expect("it was just planned");
        let tenant = entry.request.tenant;
        let has_predecessor = needs.predecessor.is_some();
        let budget = &self.request_budget;
        // Requests that queue behind a slow one must leave capacity for other queues.
        let is_overloaded = !budget.fits(tenant, 0)
            || (has_predecessor && budget.held(tenant) > budget.share_max() / 2);
        let deadline_us = entry.wait_us.end + BLOCKED_TIMEOUT_US;
        let is_tick = matches!(*entry.request.command, Command::Due(_));
        if (is_overloaded && !is_tick) || now_us >= deadline_us {
            let error = RequestError::Overloaded {
                text: "too many requests are waiting for PostgreSQL; retry shortly",
            };
            return self.complete(ticket, RequestOutcome::Done(Some(Err(error))));
        }
        let bytes = self.cache.usage.touched_bytes();
        if entry.can_be_split() && self.cache.touched_groups() > REQUEST_GROUPS_MAX {
            let error = RequestError::TooManyQueues;
            return self.complete(ticket, RequestOutcome::Done(Some(Err(error))));
        }
        let may_pin = self.pin_budget.admit(ticket, tenant, bytes, has_predecessor);
        // A pin does not protect a dedup index, but keeps one that is too large from being rebuilt.
        entry.pins =
            self.cache.usage.pin_touched(|one| may_pin || matches!(one, CacheEntry::Dedup { .. }));
        let request = &entry.request;
        if entry.order_keys.is_empty() && delays_successors(&request.command) {
            entry.order_keys = order_keys(request.tenant, &request.command);
            self.order.extend(entry.order_keys.iter().map(|&key| (key, ticket)));
        }
        let search = entry
            .scratch
            .searches
            .take_task(request.cancellation.as_ref())
            .filter(|_| needs.loads.is_empty() && needs.predecessor.is_none());
        if let Some((tenant, task)) =
            needs.task.take().or(search.map(|task| (request.tenant, task)))
        {
            if task.kind != TaskKind::BoundedRead {
                self.pin_budget.forfeit_unused_turn(ticket);
            }
            entry.running_task = Some(task.kind);
            batch.contributors.replace(ticket);
            self.locks.set(tenant, &task.scope, Some(ticket));
            batch.tasks.push(TaskJob { ticket, tenant, task });
        } else if let Some(predecessor) = needs.predecessor {
            self.blocked.entry(Event::Released(predecessor)).or_default().insert(ticket);
        } else if needs.loads.is_empty() {
            batch.yielded.push(ticket);
        } else {
            for load in needs.loads {
                self.blocked.entry(Event::Loaded(load.key())).or_default().insert(ticket);
            }
        }
        self.set_timer(ticket, Some(deadline_us));
    }

    /// Reports the outcome of a commit that ended at `now_us`. After an unknown outcome the term
    /// must end.
    pub(super) fn finish(
        &mut self,
        mut batch: Batch,
        committed: Result<(), &DbError>,
        now_us: i64,
    ) {
        self.cache.stall.record(batch.planned_us..now_us);
        if matches!(committed, Err(DbError::Statement { retryable: true, .. })) {
            self.cache.stall.begin_failures(batch.planned_us);
        } else if batch.needs_commit() {
            self.cache.stall.end_failures();
        }
        if let Err(error) = committed {
            return self.roll_back(batch, error, now_us);
        }
        let has_expiry = batch.pending.expiry_work > 0;
        self.pacer.record(batch.planned_us..now_us, batch.has_clients, has_expiry);
        self.stored_next_id = batch.pending.writes.next_id.unwrap_or(self.stored_next_id);
        self.completed
            .extend(batch.done.into_iter().map(|(entry, outcome)| (entry.request, outcome)));
        self.changes.record_batch(&batch.pending.writes, &self.cache, now_us);
        self.cache.enforce_limits(now_us);
        batch.loads.append(&mut batch.prefetch);
        self.start_loads(batch.loads);
        for job in batch.tasks {
            if self.locks.admit_pushes(job.tenant, &job.task.scope) {
                self.notify(&Event::Released(job.ticket));
            }
            self.jobs.push(EngineJob::Task(job));
        }
    }

    /// Makes jobs of the loads: one series for each busy tenant, and one for all others.
    fn start_loads(&mut self, loads: Vec<(TenantId, Load)>) {
        if loads.is_empty() {
            return;
        }
        let mut counts: HashMap<TenantId, usize> = HashMap::new();
        loads.iter().for_each(|(tenant, _)| *counts.entry(*tenant).or_default() += 1);
        let mut by_owner: LinkedHashMap<Option<TenantId>, Vec<Load>> = LinkedHashMap::new();
        for (tenant, load) in loads {
            let requests = self.request_budget.held(tenant) + self.long_poll_budget.held(tenant);
            let is_busy = counts[&tenant].max(requests) > SHARED_JOB_LOADS_MAX;
            let owner = (is_busy || load.is_unbounded()).then_some(tenant);
            by_owner.entry(owner).or_insert_with(Vec::new).push(load);
        }
        for (owner, loads) in by_owner {
            self.jobs.extend(self.cache.start_loads(owner, loads).into_iter().map(EngineJob::Load));
        }
    }

    /// Discards the cache, which contains the failed writes, and plans every request again.
    fn roll_back(&mut self, batch: Batch, error: &DbError, now_us: i64) {
        // If one request caused the error, bisection finds it and lets the others succeed.
        let is_permanent = matches!(error, DbError::Statement { retryable: false, .. });
        let retry_requests_max = if is_permanent { batch.requests() / 2 } else { 0 };
        for job in batch.tasks {
            self.end_task(&job);
        }
        let mut members = Vec::from_iter(batch.contributors);
        if matches!(error, DbError::Statement { retryable: true, .. }) {
            // Loads start only after a successful commit, so fail the blocked requests too.
            let is_due =
                |entry: &Entry| entry.running_task.is_none() && entry.wait_us.end <= now_us;
            members.extend(
                self.blocked
                    .values()
                    .flatten()
                    .copied()
                    .filter(|ticket| self.entries.get(ticket).is_some_and(|entry| is_due(entry))),
            );
        }
        for (mut entry, _) in batch.done {
            if error.outcome_unknown() {
                self.completed.push((entry.request, RequestOutcome::Unknown(error.clone())));
                continue;
            }
            if let Command::Push(items) = &mut *entry.request.command {
                items.iter_mut().for_each(|item| item.planned_offset = None);
            }
            entry.scratch = Scratch::default();
            members.push(entry.ticket);
            self.insert(entry);
        }
        members.sort_unstable();
        for ticket in members.into_iter().filter(|_| matches!(error, DbError::Statement { .. })) {
            match self.entries.get_mut(&ticket) {
                Some(entry) if retry_requests_max > 0 => {
                    entry.batch_requests_max = retry_requests_max
                }
                _ => self.complete(ticket, RequestOutcome::Failed(error.clone())),
            }
        }
        self.cache.clear(self.settings.cache);
        self.blocked.clear();
        for entry in self.entries.values_mut() {
            entry.pins.clear();
            self.pin_budget.release(entry.ticket);
        }
        self.runnable = RunQueue::default();
        self.wake(self.tickets());
    }

    fn tickets(&self) -> BTreeSet<Ticket> {
        self.entries.keys().copied().collect()
    }

    /// Takes a worker's result.
    ///
    /// # Errors
    /// The term must end, because a write was fenced or its outcome is unknown.
    pub(super) fn finish_job(&mut self, finished: FinishedJob) -> Result<(), DbError> {
        let (job, result) = match finished {
            FinishedJob::Task(job, result) => (job, result),
            FinishedJob::Load(_, Err(DbError::Fenced)) => return Err(DbError::Fenced),
            FinishedJob::Load(job, result) => {
                self.finish_load(job, result);
                return Ok(());
            }
        };
        self.end_task(&job);
        let TaskJob { ticket, tenant, task } = job;
        let is_write = task.kind == TaskKind::Write;
        // Deletion is the only admin operation on a whole queue.
        if let (LockScope::Queue(name), Ok(StepOutcome::Reply(_))) = (&task.scope, &result) {
            self.cache.forget_use(tenant, name);
        }
        if is_write {
            self.changes.record_task(tenant, &task.scope);
            self.invalidate(tenant, task.scope);
        }
        match result {
            Ok(StepOutcome::Continue) => unreachable!("workers run a task to its end"),
            Ok(StepOutcome::Reply(reply)) => {
                self.complete(ticket, RequestOutcome::Done(Some(Ok(reply))))
            }
            Ok(StepOutcome::Rejected(error)) => {
                self.complete(ticket, RequestOutcome::Done(Some(Err(error))))
            }
            Ok(StepOutcome::Resume(resume)) => {
                if let Some(entry) = self.entries.get_mut(&ticket) {
                    resume(&mut self.cache, &mut entry.scratch);
                }
            }
            Err(DbError::Fenced) => return Err(DbError::Fenced),
            Err(error) if is_write && error.outcome_unknown() => {
                self.complete(ticket, RequestOutcome::Unknown(error.clone()));
                return Err(error);
            }
            Err(error) => self.complete(ticket, RequestOutcome::Failed(error)),
        }
        Ok(())
    }

    fn invalidate(&mut self, tenant: TenantId, scope: LockScope) {
        let cache = &mut self.cache;
        let named = |name| QueueName { tenant, name };
        match scope {
            LockScope::None | LockScope::DeadLetters => {}
            LockScope::Queue(name) | LockScope::Messages(name) => {
                cache.invalidate_queue(named(name), QueueChange::All)
            }
            LockScope::Cursors { queue, group, partition } => {
                // A seek stores expiry checks.
                cache.note_due(DueKind::ExpiredMessages, 0);
                let name = &*group;
                let partition = partition.as_deref();
                cache.invalidate_queue(named(queue), QueueChange::Group { name, partition });
            }
            LockScope::Group { name, queue } => {
                cache.invalidate_group(tenant, &name, queue.as_deref())
            }
            LockScope::StreamQuery { name, source } => {
                cache.invalidate_queues(tenant, QueueChange::StreamQueries, |queue| {
                    queue.stream_queries.iter().any(|query| *query.1 == *name)
                });
                cache.invalidate_queue(named(source), QueueChange::StreamQueries);
            }
        }
    }

    fn finish_load(&mut self, job: LoadJob, result: Result<Vec<Loaded>, DbError>) {
        let mut woken = BTreeSet::new();
        for (index, load) in job.loads.iter().enumerate() {
            let tickets = self.blocked.remove(&Event::Loaded(load.key())).unwrap_or_default();
            match result.as_ref().map(|results| &results[index]) {
                Err(error) | Ok(Loaded::Queue(Err(error))) => {
                    for ticket in tickets {
                        if self
                            .entries
                            .get(&ticket)
                            .is_some_and(|entry| entry.running_task.is_none())
                        {
                            self.complete(ticket, RequestOutcome::Failed(error.clone()));
                        }
                    }
                }
                Ok(_) => woken.extend(tickets),
            }
        }
        self.wake(woken);
        self.cache.finish_loads(job, result.unwrap_or_default());
    }

    fn end_task(&mut self, job: &TaskJob) {
        self.locks.set(job.tenant, &job.task.scope, None);
        if let Some(entry) = self.entries.get_mut(&job.ticket) {
            entry.running_task = None;
        }
        self.wake([job.ticket]);
        self.notify(&Event::Released(job.ticket));
    }

    /// Removes all long polls.
    pub(super) fn take_long_polls(&mut self) -> Vec<EngineRequest> {
        let tickets = Vec::from_iter(self.long_polls.values().copied());
        tickets.into_iter().filter_map(|ticket| Some(self.remove(ticket)?.request)).collect()
    }

    /// Removes the requests that push to one of `partitions`, and in turn those that share a
    /// partition with a removed one. They have had no effect.
    pub(super) fn take_pushes(&mut self, mut partitions: Vec<u64>) -> Vec<EngineRequest> {
        let mut tickets: HashMap<u64, Vec<Ticket>> = HashMap::new();
        for (&ticket, entry) in &self.entries {
            for partition in entry.request.pushed_partitions() {
                tickets.entry(partition).or_default().push(ticket);
            }
        }
        let mut taken = Vec::new();
        while let Some(partition) = partitions.pop() {
            for ticket in tickets.remove(&partition).unwrap_or_default() {
                if let Some(entry) = self.remove(ticket) {
                    partitions.extend(entry.request.pushed_partitions());
                    taken.push(entry.request);
                }
            }
        }
        taken
    }

    /// Ends the term. Returns the requests that had no effect, in arrival order.
    pub(super) fn abort(&mut self, error: &DbError) -> Vec<EngineRequest> {
        let mut unexecuted = Vec::new();
        for ticket in self.tickets() {
            match self.entries[&ticket].running_task {
                Some(TaskKind::Write) => {
                    self.complete(ticket, RequestOutcome::Unknown(error.clone()))
                }
                _ => unexecuted.extend(self.remove(ticket).map(|entry| entry.request)),
            }
        }
        unexecuted
    }
}

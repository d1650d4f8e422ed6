//! Drives the scheduler for one term of leadership: supplies its clock, runs its jobs and commits
//! its batches.

use std::sync::Arc;
use std::time::Instant;

use crossbeam_channel::Select;

use super::scheduler::Scheduler;
use super::ticker::Ticker;
use super::workers::Workers;
use super::{EngineConfig, EngineRequest};
use crate::cache::Stall;
use crate::clock::{CLOCK_CHECKPOINT_US, EngineClock};
use crate::retention::worker::RetentionWorker;
use crate::state::admission::StateLimiter;
use crate::status::{EngineStatus, Pauses};
use crate::storage::{CommitTimeout, Storage, Term, TermStart};
use crate::types::Command;
use queen_metrics::{lock, unix_now_us};
use queen_postgres::DbError;
use queen_types::{RequestError, RequestId, TenantId};

/// An idle leader commits this often, so that it notices a new term or a stopped standby.
const IDLE_COMMIT_US: i64 = 1_000_000;

/// The state of one term. Dropping this discards the cache and ends the term's threads.
pub(super) struct Leader {
    pub(super) scheduler: Scheduler,
    workers: Workers,
    retention: RetentionWorker,
    tickers: [Ticker; 5],
    admission: StateLimiter,
    clock: EngineClock,
    /// Engine time as stored in the database.
    checkpoint_us: i64,
    /// When to commit even if there is no work.
    idle_commit_us: i64,
}

impl Leader {
    pub(super) fn new(config: &EngineConfig, term: Term, start: TermStart, stall: Stall) -> Leader {
        let term = Arc::new(term);
        let mut scheduler = Scheduler::new(config.settings.clone(), start.next_id);
        scheduler.cache.stall = stall;
        if start.previous_us > 0 {
            scheduler.cache.stall.record(start.previous_us..start.clock.now_us());
        }
        Leader {
            scheduler,
            retention: RetentionWorker::spawn(
                config.retention,
                term.clone(),
                Arc::clone(&config.status),
            ),
            workers: Workers::new(term, config.settings.has_tenancy),
            tickers: Ticker::all(&config.settings),
            admission: StateLimiter::new(config.settings.state),
            clock: start.clock,
            checkpoint_us: 0,
            idle_commit_us: start.clock.now_us() + IDLE_COMMIT_US,
        }
    }

    /// Engine time. It follows the monotonic clock, so wall clock changes do not affect it.
    fn now_us(&self) -> i64 {
        self.clock.now_us()
    }

    /// Adds the channels whose messages need [`Leader::poll_workers`], and returns the time at
    /// which [`Leader::run_batch`] is due without them.
    pub(super) fn register_wakeups<'a>(&'a self, select: &mut Select<'a>) -> Instant {
        self.workers.register_wakeups(select);
        select.recv(&self.retention.results);
        let ticks_us = self.tickers.iter().map(|ticker| ticker.deadline_us(&self.scheduler));
        let due_us =
            ticks_us.chain(self.scheduler.next_deadline_us()).fold(self.idle_commit_us, i64::min);
        self.clock.instant_of(due_us)
    }

    /// Applies the pause switches and rate limits for KV and timer operations.
    pub(super) fn admit(
        &mut self,
        request: &EngineRequest,
        pauses: Pauses,
    ) -> Result<(), RequestError> {
        self.admission.admit(request.tenant, &request.command, pauses, self.now_us())
    }

    pub(super) fn submit(&mut self, request: EngineRequest) {
        self.scheduler.submit(request, self.now_us());
    }

    /// Submits a command that the broker itself issues.
    pub(super) fn submit_internal(&mut self, command: Command) {
        self.submit(EngineRequest::new(RequestId::NONE, TenantId::DEFAULT, command));
    }

    /// Takes the results of the workers. After an error the term must end.
    pub(super) fn poll_workers(&mut self) -> Result<(), DbError> {
        if let Ok(step) = self.retention.results.try_recv() {
            self.submit_internal(Command::Retention(step));
        }
        while let Some(job) = self.workers.next_finished() {
            self.scheduler.finish_job(job)?;
        }
        self.finish_steps(self.now_us());
        Ok(())
    }

    /// Passes the outcomes of finished background steps to their tickers. Must run before the
    /// engine drains `Scheduler::completed`, or a ticker would wait for its step forever.
    fn finish_steps(&mut self, now_us: i64) {
        for ticker in &mut self.tickers {
            ticker.finish(&mut self.scheduler, now_us);
        }
    }

    /// Plans and commits one batch, then starts the loads for its cache misses. Returns whether it
    /// stored a checkpoint of engine time, which shows that the database accepts writes.
    pub(super) fn run_batch(
        &mut self,
        storage: &mut Storage,
        status: &EngineStatus,
        timeout: &mut CommitTimeout,
        keep_waiting: &mut dyn FnMut() -> bool,
    ) -> Result<bool, DbError> {
        let now_us = self.now_us();
        // The idle commit is long overdue if the process was frozen.
        if now_us > self.idle_commit_us + IDLE_COMMIT_US {
            self.scheduler.cache.stall.record(self.idle_commit_us - IDLE_COMMIT_US..now_us);
        }
        for ticker in &mut self.tickers {
            ticker.start(&mut self.scheduler, now_us);
        }
        let mut batch = self.scheduler.plan(now_us);
        let mut committed = Ok(());
        // Read first, because the checkpoint also counts as a write.
        let has_work = batch.needs_commit();
        if has_work || now_us >= self.idle_commit_us {
            for queue_id in batch.pending.written_queue_ids() {
                status.last_writes.record(queue_id, now_us);
            }
            let writes = &mut batch.pending.writes;
            writes.clock_us =
                (now_us - self.checkpoint_us >= CLOCK_CHECKPOINT_US).then(|| self.now_us());
            self.idle_commit_us = now_us + IDLE_COMMIT_US;
            let started = Instant::now();
            committed = status
                .disk_reserve
                .check_batch(writes)
                .and_then(|()| storage.commit_while(writes, timeout, keep_waiting));
            if let (Ok(()), Some(clock_us)) = (&committed, writes.clock_us) {
                self.checkpoint_us = clock_us;
            }
            if committed.is_ok() && has_work {
                status.commit_us.record(started.elapsed().as_micros() as u64, 1);
                status.batch_requests.record(batch.requests() as u64, 1);
            }
        }
        for (tenant, added) in batch.pending.traffic.drain().filter(|_| committed.is_ok()) {
            lock(&status.meter).record(tenant, added, unix_now_us());
        }
        for (_, events) in batch.pending.queue_events.drain().filter(|_| committed.is_ok()) {
            status.record_queue_events(events, now_us);
        }
        self.scheduler.finish(batch, committed.as_ref().copied(), self.now_us());
        self.retention.report(&mut self.scheduler.changes);
        self.finish_steps(now_us);
        self.scheduler.jobs.drain(..).for_each(|job| self.workers.submit(job));
        committed.map(|()| self.checkpoint_us >= now_us)
    }
}

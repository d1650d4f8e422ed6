//! Runs the real scheduler, planner and cache against an in-memory store and a manual clock.

mod acks;
mod bounded_work;
mod dedup;
mod delivery;
mod discovery;
mod endings;
mod expiry;
mod failures;
mod leases;
mod outage;
mod reserved;
mod semaphores;
mod simulation;
mod spool;
mod state;
mod store;
mod tenants;

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use uuid::Uuid;

use self::store::MemoryStore;
use super::scheduler::{RequestOutcome, Scheduler};
use super::ticker::Ticker;
use super::workers::{EngineJob, FinishedJob};
use super::{CacheLimits, DurableSettings, EngineRequest};
use crate::queue::task::StepOutcome;
use crate::storage::WriteSet;
use crate::storage::cipher::PayloadCipher;
use crate::types::OptionChange::Set;
use crate::types::*;
use queen_postgres::DbError;
use queen_types::{RequestError, RequestId, TenantId};

const AMPLE_BYTES: usize = 1 << 30;
const LEASE_MS: i64 = 300_000;
const NOTHING: [&str; 0] = [];

/// Runs a test with everything cached, and with everything evicted after each batch.
fn warm_and_cold(test: impl Fn(&mut Harness)) {
    for cache_bytes in [AMPLE_BYTES, 0] {
        eprintln!("cache of {cache_bytes} bytes");
        test(&mut Harness::new(cache_bytes));
    }
}

struct Harness {
    scheduler: Scheduler,
    /// Empty unless the test uses timers or key expiry.
    tickers: Vec<Ticker>,
    settings: DurableSettings,
    store: MemoryStore,
    now_us: i64,
    tenant: TenantId,
    jobs: VecDeque<EngineJob>,
    outcomes: BTreeMap<u64, (EngineRequest, RequestOutcome)>,
    /// Decides whether a commit fails.
    commit_hook: fn(&WriteSet) -> Result<(), DbError>,
    /// The time that a commit takes.
    commit_us: fn(&WriteSet) -> i64,
    requests: u64,
    commits: usize,
    /// Requests, messages and partitions examined: in all batches, and in the largest.
    work: usize,
    batch_work_max: usize,
    dedup_misses: u64,
}

impl Harness {
    fn new(bytes: usize) -> Harness {
        let settings = DurableSettings {
            cipher: PayloadCipher::new(&[1; 32]),
            default_start: StartPosition::All,
            pop_max_bytes: 16 << 20,
            responses: Default::default(),
            has_tenancy: false,
            state: Default::default(),
            timer_tick_us: 50_000,
            ttl_tick_us: 100_000,
            waiting: Default::default(),
            spooled: Default::default(),
            cache: CacheLimits { metadata_bytes: bytes, segment_bytes: bytes, dedup_bytes: bytes },
        };
        Harness {
            scheduler: Scheduler::new(settings.clone(), 1),
            settings,
            tickers: Vec::new(),
            store: MemoryStore::default(),
            now_us: 1_700_000_000_000_000,
            tenant: TenantId::DEFAULT,
            jobs: VecDeque::new(),
            outcomes: BTreeMap::new(),
            commit_hook: |_| Ok(()),
            commit_us: |_| 0,
            requests: 0,
            commits: 0,
            work: 0,
            batch_work_max: 0,
            dedup_misses: 0,
        }
    }

    /// Starts a new term with an empty cache, and resets the counters.
    fn restart(&mut self) {
        self.scheduler = Scheduler::new(self.settings.clone(), self.store.next_id.unwrap_or(1));
        self.jobs.clear();
        self.now_us += 20_000;
        self.store.reads = 0;
        self.store.bytes_read = 0;
        self.batch_work_max = 0;
        self.store.cursors_read = 0;
        self.store.pages_scanned = 0;
    }

    fn submit(&mut self, command: Command) -> u64 {
        self.requests += 1;
        let mut request = EngineRequest::new(request_id(self.requests), self.tenant, command);
        // The scheduler backdates a request by its real age, which must be zero on a manual clock.
        request.sent_at += Duration::from_secs(3_600);
        self.scheduler.submit(request, self.now_us);
        self.requests
    }

    fn run_batch(&mut self) {
        for ticker in &mut self.tickers {
            ticker.start(&mut self.scheduler, self.now_us);
        }
        let batch = self.scheduler.plan(self.now_us);
        self.work += batch.pending.work;
        self.batch_work_max = self.batch_work_max.max(batch.pending.work);
        let events = batch.pending.queue_events.values();
        self.dedup_misses += events.map(|events| events.traffic.dedup_misses).sum::<u64>();
        let mut result = Ok(());
        if batch.needs_commit() {
            self.commits += 1;
            self.now_us += (self.commit_us)(&batch.pending.writes);
            result = (self.commit_hook)(&batch.pending.writes);
            if result.as_ref().err().is_none_or(DbError::outcome_unknown) {
                self.store.commit(&batch.pending.writes);
            }
        }
        self.scheduler.finish(batch, result.as_ref().copied(), self.now_us);
        for ticker in &mut self.tickers {
            ticker.finish(&mut self.scheduler, self.now_us);
        }
        self.jobs.extend(self.scheduler.jobs.drain(..));
        self.outcomes.extend(
            self.scheduler.completed.drain(..).map(|done| (done.0.request_id.request, done)),
        );
    }

    fn deliver(&mut self, finished: FinishedJob) {
        match finished {
            FinishedJob::Task(job, Ok(StepOutcome::Continue)) => {
                self.jobs.push_back(EngineJob::Task(job))
            }
            finished => self.scheduler.finish_job(finished).unwrap(),
        }
    }

    /// Runs one step of every job, then one batch. Returns whether work remains.
    fn run_once(&mut self) -> bool {
        for job in std::mem::take(&mut self.jobs) {
            let finished = job.run(Ok(&mut self.store));
            self.deliver(finished);
        }
        self.run_batch();
        !self.jobs.is_empty()
            || self.tickers.iter().any(|ticker| ticker.deadline_us(&self.scheduler) <= self.now_us)
            || self.scheduler.next_deadline_us().is_some_and(|at_us| at_us <= self.now_us)
    }

    fn run(&mut self) {
        assert!((0..5_000).any(|_| !self.run_once()), "the scheduler never became idle");
    }

    fn advance(&mut self, ms: i64) {
        self.now_us += ms * 1_000;
        self.run();
    }

    fn is_done(&self, request: u64) -> bool {
        self.outcomes.contains_key(&request)
    }

    fn has_failed(&self, request: u64) -> bool {
        matches!(self.outcomes[&request].1, RequestOutcome::Failed(_))
    }

    #[track_caller]
    fn reply(&mut self, request: u64) -> Result<Reply, RequestError> {
        match self.outcomes.remove(&request) {
            Some((_, RequestOutcome::Done(Some(reply)))) => reply,
            other => panic!("expected a reply, got {other:?}"),
        }
    }

    fn start(&mut self, command: Command) -> u64 {
        let request = self.submit(command);
        self.run();
        request
    }

    #[track_caller]
    fn call(&mut self, command: Command) -> Result<Reply, RequestError> {
        let request = self.start(command);
        self.reply(request)
    }

    fn configure(&mut self, change: impl FnOnce(&mut OptionChanges)) {
        let mut changes = OptionChanges::default();
        change(&mut changes);
        self.call(Command::Configure(Box::new(Configure {
            queue: "q".into(),
            replace: false,
            must_exist: false,
            changes,
            warnings: Vec::new(),
        })))
        .unwrap();
    }

    fn push(&mut self, paths: &str) -> Vec<PushStatus> {
        let Ok(Reply::Pushed(outcomes)) = self.call(push(paths)) else {
            panic!("the push was rejected")
        };
        outcomes.into_iter().map(|outcome| outcome.status).collect()
    }

    fn fill(&mut self, count: usize, path: impl Fn(usize) -> String) {
        for chunk in Vec::from_iter((0..count).map(path)).chunks(1_000) {
            self.push(&chunk.join(" "));
        }
    }

    #[track_caller]
    fn pop(&mut self, pop: Pop) -> Vec<Message> {
        messages(self.call(Command::Pop(pop)).unwrap())
    }

    /// Starts a long poll and asserts that it waits.
    #[track_caller]
    fn park(&mut self, pop: Pop) -> u64 {
        let request =
            self.start(Command::Pop(Pop { wait_ms: pop.wait_ms.or(Some(60_000)), ..pop }));
        assert!(!self.is_done(request), "the pop did not wait");
        request
    }

    #[track_caller]
    fn received(&mut self, request: u64) -> Vec<Message> {
        messages(self.reply(request).unwrap())
    }

    fn ack(&mut self, ack: Ack) -> AckOutcome {
        let Ok(Reply::Acked(mut outcomes)) = self.call(Command::Ack(vec![ack])) else {
            panic!("the ack was rejected")
        };
        outcomes.remove(0)
    }

    /// Pushes messages to one partition and moves them to the DLQ.
    fn dead_letter(&mut self, paths: &str) {
        self.push(paths);
        let acks = self
            .pop(pop("q"))
            .iter()
            .map(|one| Ack { status: AckStatus::DeadLetter, ..one.ack() })
            .collect();
        self.call(Command::Ack(acks)).unwrap();
    }
}

fn request_id(request: u64) -> RequestId {
    RequestId { request, ..RequestId::NONE }
}

/// Parses `[[queue/]partition/]id`. The defaults are queue `q` and partition `p`.
fn item(path: &str) -> PushItem {
    let mut parts = path.rsplit('/');
    let id = parts.next().unwrap();
    PushItem {
        ttl_ms: None,
        partition: parts.next().unwrap_or("p").into(),
        queue: parts.next().unwrap_or("q").into(),
        message_id: Uuid::new_v4(),
        planned_offset: None,
        transaction_id: id.into(),
        has_generated_id: false,
        payload: format!("\"{id}\"").into(),
        trace_id: None,
        producer: None,
        warnings: Default::default(),
    }
}

fn push(paths: &str) -> Command {
    Command::Push(paths.split(' ').map(item).collect())
}

/// Parses `queue`, `queue/partition` or `namespace.*`.
fn pop(target: &str) -> Pop {
    let target = match (target.split_once('/'), target.strip_suffix(".*")) {
        (Some((queue, partition)), _) => {
            PopTarget::Partition { queue: queue.into(), partition: partition.into() }
        }
        (_, Some(namespace)) => {
            PopTarget::Discovery { namespace: Some(namespace.into()), task: None, permitted: None }
        }
        _ => PopTarget::Queue(target.into()),
    };
    Pop {
        conflation: None,
        target,
        group: "g".into(),
        batch: 100,
        partitions: 100,
        omits_batch: false,
        omits_partitions: false,
        autopilot: false,
        wait_ms: None,
        auto_ack: false,
        lease_s: None,
        start: None,
    }
}

fn auto_ack(pop: Pop) -> Pop {
    Pop { auto_ack: true, ..pop }
}

/// Pops from `q` as the given group.
fn of_group(group: impl ToString) -> Pop {
    Pop { group: group.to_string().into(), ..pop("q") }
}

fn replay_all() -> Command {
    Command::Replay(Box::new(Replay::Matching(DeadLetterFilter::default())))
}

/// A delivered message. It compares equal to the id in its payload.
#[derive(Clone, Debug)]
struct Message {
    partition_id: i64,
    offset: i64,
    attempt: u32,
    expired_leases: u32,
    lease_id: Option<Uuid>,
    record: Record,
}

impl PartialEq<&str> for Message {
    fn eq(&self, id: &&str) -> bool {
        self.record.payload == format!("\"{id}\"")
    }
}

impl Message {
    fn ack(&self) -> Ack {
        Ack {
            partition_id: Some(self.partition_id),
            transaction_id: String::from_utf8_lossy(&self.record.transaction_id).into(),
            status: AckStatus::Completed,
            group: "g".into(),
            lease_id: self.lease_id.map(|id| id.to_string().into()),
            error: None,
            default_retry_limit: None,
        }
    }

    fn retention_target(&self, offset: i64) -> RetentionTarget {
        RetentionTarget {
            tenant: TenantId::DEFAULT,
            queue: "q".into(),
            partition_id: self.partition_id,
            offset,
        }
    }
}

fn messages(reply: Reply) -> Vec<Message> {
    let Reply::Popped(popped) = reply else { panic!("expected a pop, got {reply:?}") };
    let mut messages = Vec::new();
    for claim in &popped.claims {
        for slice in &claim.slices {
            let message = |(offset, record)| Message {
                partition_id: claim.partition_id,
                offset,
                attempt: claim.attempt_at(offset),
                expired_leases: claim.expired_leases,
                lease_id: popped.lease_id,
                record,
            };
            messages.extend(slice.records().map(message));
        }
    }
    messages
}

fn queued(offset: i64) -> PushStatus {
    PushStatus::Queued { offset }
}

fn duplicate(offset: i64) -> PushStatus {
    PushStatus::Duplicate { offset }
}

fn spool_replay(items: &[PushItem]) -> Command {
    let entries = items.iter().cloned().map(|item| SpoolEntry {
        tenant: TenantId::DEFAULT,
        record: item.to_record(item.message_id, i64::MAX),
        queue: item.queue,
        partition: item.partition,
        planned_offset: item.planned_offset,
    });
    Command::ReplaySpool(SpoolReplay {
        spool_id: Uuid::nil(),
        from: 0,
        to: items.len() as u64,
        entries: entries.collect(),
        rejection: None,
    })
}

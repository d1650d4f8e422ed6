//! Thread pools that run the leader's database work other than batch commits: *loads*, which fetch
//! cache misses, and *tasks*, such as admin writes. They last for one term of leadership.
//!
//! Jobs of bounded duration have their own threads, so a slow admin operation never delays a cache
//! load. Threads start, and connect, when they are first needed.

use std::sync::Arc;

use crossbeam_channel::{Receiver, Select, Sender, bounded, unbounded};

use super::job_queue::JobQueue;
use crate::cache::{LoadJob, Loaded};
use crate::queue::task::{StepOutcome, Task, TaskKind, Ticket};
use crate::storage::{Storage, Store, Term};
use queen_postgres::DbError;
use queen_types::TenantId;

const THREADS_PER_POOL: usize = 3;

/// Only one result of this size waits for the engine. Further ones block their workers, so that
/// loaded messages cannot accumulate during a slow commit.
const LARGE_RESULT_BYTES: usize = 1 << 20;

pub(super) enum EngineJob {
    Load(LoadJob),
    Task(TaskJob),
}

pub(super) struct TaskJob {
    pub(super) ticket: Ticket,
    pub(super) tenant: TenantId,
    pub(super) task: Task,
}

pub(super) enum FinishedJob {
    Load(LoadJob, Result<Vec<Loaded>, DbError>),
    Task(TaskJob, Result<StepOutcome, DbError>),
}

impl EngineJob {
    /// Runs a load, or one step of a task.
    pub(super) fn run(self, store: Result<&mut dyn Store, DbError>) -> FinishedJob {
        match self {
            EngineJob::Load(job) => {
                let result = store.and_then(|store| job.fetch(store));
                FinishedJob::Load(job, result)
            }
            EngineJob::Task(mut job) => {
                let result = store.and_then(|store| (job.task.step)(store));
                FinishedJob::Task(job, result)
            }
        }
    }
}

impl FinishedJob {
    fn is_large(&self) -> bool {
        let FinishedJob::Load(_, Ok(results)) = self else {
            return false;
        };
        let segments = results.iter().flat_map(|result| match result {
            Loaded::Segments(load) => &load.segments[..],
            _ => &[],
        });
        segments.map(|segment| segment.payload.len()).sum::<usize>() >= LARGE_RESULT_BYTES
    }
}

/// Threads that share a job queue.
struct Pool {
    jobs: Arc<JobQueue<EngineJob>>,
    threads: usize,
    in_flight: usize,
}

/// The worker pools. Dropping this ends the threads after their current step.
pub(super) struct Workers {
    term: Arc<Term>,

    /// For bounded jobs, slow tasks and slow loads, in that order.
    pools: [Pool; 3],
    finished: (Sender<FinishedJob>, Receiver<FinishedJob>),
    finished_large: (Sender<FinishedJob>, Receiver<FinishedJob>),
}

fn pool_of_task(job: &TaskJob) -> usize {
    usize::from(job.task.kind != TaskKind::BoundedRead)
}

fn pool_of_load(job: &LoadJob) -> usize {
    if job.loads[0].is_unbounded() { 2 } else { 0 }
}

impl Workers {
    pub(super) fn new(term: Arc<Term>, has_tenancy: bool) -> Workers {
        // A task can take minutes, so taking turns is not enough: no tenant gets all threads.
        let running_max = THREADS_PER_POOL - usize::from(has_tenancy);
        let jobs = || Arc::new(JobQueue::new(running_max));
        let pools = [(); 3].map(|()| Pool { jobs: jobs(), threads: 0, in_flight: 0 });
        Workers { term, pools, finished: unbounded(), finished_large: bounded(1) }
    }

    pub(super) fn submit(&mut self, job: EngineJob) {
        let (index, owner) = match &job {
            EngineJob::Load(job) => (pool_of_load(job), job.tenant),
            EngineJob::Task(job) => (pool_of_task(job), Some(job.tenant)),
        };
        let pool = &mut self.pools[index];
        pool.jobs.push(owner, job);
        pool.in_flight += 1;
        if pool.threads < pool.in_flight.min(THREADS_PER_POOL) {
            let worker = Worker {
                term: self.term.clone(),
                jobs: pool.jobs.clone(),
                finished: self.finished.0.clone(),
                finished_large: self.finished_large.0.clone(),
            };
            match queen_affinity::spawn_with_same_pin("db-worker", || worker.run()) {
                Ok(_) => pool.threads += 1,
                Err(error) => tracing::error!("cannot start a database worker: {error}"),
            }
        }
    }

    /// Adds the channels that are ready when [`Workers::next_finished`] has a job.
    pub(super) fn register_wakeups<'a>(&'a self, select: &mut Select<'a>) {
        select.recv(&self.finished.1);
        select.recv(&self.finished_large.1);
    }

    pub(super) fn next_finished(&mut self) -> Option<FinishedJob> {
        let finished =
            self.finished.1.try_recv().or_else(|_| self.finished_large.1.try_recv()).ok()?;
        let pool = match &finished {
            FinishedJob::Load(job, _) => pool_of_load(job),
            FinishedJob::Task(job, _) => pool_of_task(job),
        };
        self.pools[pool].in_flight -= 1;
        Some(finished)
    }
}

impl Drop for Workers {
    fn drop(&mut self) {
        self.pools.iter().for_each(|pool| pool.jobs.close());
    }
}

struct Worker {
    term: Arc<Term>,
    jobs: Arc<JobQueue<EngineJob>>,
    finished: Sender<FinishedJob>,
    finished_large: Sender<FinishedJob>,
}

impl Worker {
    fn run(self) {
        let mut storage: Option<Storage> = None;
        while let Some((owner, job)) = self.jobs.take() {
            // Nothing has been sent, so a failure to connect is not an unknown outcome.
            let store = self.term.connect(&mut storage).map_err(|error| match error {
                DbError::Fenced => error,
                _ => DbError::Statement {
                    reason: error.to_string(),
                    retryable: true,
                    sqlstate: None,
                },
            });
            // Sending fails only after the term has ended.
            match job.run(store.map(|store| store as &mut dyn Store)) {
                FinishedJob::Task(job, Ok(StepOutcome::Continue)) => {
                    self.jobs.push(owner, EngineJob::Task(job));
                }
                finished if finished.is_large() => {
                    let _ = self.finished_large.send(finished);
                }
                finished => {
                    let _ = self.finished.send(finished);
                }
            }
            self.jobs.finish(owner);
        }
    }
}

//! Thread pools that run the leader's database work other than batch commits: *loads*, which fetch
//! cache misses, and *tasks*, such as admin writes. They last for one term of leadership.
//!
//! Jobs of bounded duration have their own threads, so a slow admin operation never delays a cache
//! load. Threads start, and connect, when they are first needed.

use std::sync::Arc;

use crossbeam_channel::{Receiver, Sender, select_biased, unbounded};

use crate::cache::{LoadJob, Loaded};
use crate::queue::task::{StepOutcome, Task, TaskKind, Ticket};
use crate::storage::{Storage, Store, Term};
use queen_postgres::DbError;
use queen_types::TenantId;

const THREADS_PER_POOL: usize = 3;

pub(super) enum Job {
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

impl Job {
    /// Runs a load, or one step of a task.
    pub(super) fn run(self, store: Result<&mut dyn Store, DbError>) -> FinishedJob {
        match self {
            Job::Load(job) => {
                let result = store.and_then(|store| job.fetch(store));
                FinishedJob::Load(job, result)
            }
            Job::Task(mut job) => {
                let result = store.and_then(|store| (job.task.step)(store));
                FinishedJob::Task(job, result)
            }
        }
    }
}

/// Threads that share a job queue. The queue is unbounded because the scheduler limits the requests
/// that wait for jobs.
struct Pool {
    jobs: (Sender<Job>, Receiver<Job>),
    threads: usize,
    in_flight: usize,
}

/// The worker pools. Dropping this ends the threads after their current step.
pub(super) struct Workers {
    term: Arc<Term>,

    /// For bounded jobs, slow tasks and slow loads, in that order.
    pools: [Pool; 3],
    finished: (Sender<FinishedJob>, Receiver<FinishedJob>),
    stop: (Sender<()>, Receiver<()>),
}

fn pool_of_task(job: &TaskJob) -> usize {
    usize::from(job.task.kind != TaskKind::BoundedRead)
}

fn pool_of_load(job: &LoadJob) -> usize {
    if job.is_unbounded() { 2 } else { 0 }
}

impl Workers {
    pub(super) fn new(term: Arc<Term>) -> Workers {
        let pools = [(); 3].map(|()| Pool { jobs: unbounded(), threads: 0, in_flight: 0 });
        Workers { term, pools, finished: unbounded(), stop: unbounded() }
    }

    pub(super) fn submit(&mut self, job: Job) {
        let pool = &mut self.pools[match &job {
            Job::Load(job) => pool_of_load(job),
            Job::Task(job) => pool_of_task(job),
        }];
        pool.jobs.0.send(job).expect("the pool has a receiver");
        pool.in_flight += 1;
        if pool.threads < pool.in_flight.min(THREADS_PER_POOL) {
            let worker = Worker {
                term: self.term.clone(),
                jobs: pool.jobs.clone(),
                finished: self.finished.0.clone(),
                stop: self.stop.1.clone(),
            };
            match std::thread::Builder::new().name("db-worker".into()).spawn(|| worker.run()) {
                Ok(_) => pool.threads += 1,
                Err(error) => tracing::error!("cannot start a database worker: {error}"),
            }
        }
    }

    /// Ready when [`Workers::next_finished`] has a job.
    pub(super) fn readiness(&self) -> &Receiver<FinishedJob> {
        &self.finished.1
    }

    pub(super) fn next_finished(&mut self) -> Option<FinishedJob> {
        let finished = self.finished.1.try_recv().ok()?;
        let pool = match &finished {
            FinishedJob::Load(job, _) => pool_of_load(job),
            FinishedJob::Task(job, _) => pool_of_task(job),
        };
        self.pools[pool].in_flight -= 1;
        Some(finished)
    }
}

struct Worker {
    term: Arc<Term>,
    jobs: (Sender<Job>, Receiver<Job>),
    finished: Sender<FinishedJob>,
    stop: Receiver<()>,
}

impl Worker {
    fn run(self) {
        let mut storage: Option<Storage> = None;
        loop {
            let job = select_biased! {
                recv(self.stop) -> _ => return,
                recv(self.jobs.1) -> job => job.expect("the worker has a sender"),
            };
            // Nothing has been sent, so a failure to connect is not an unknown outcome.
            let store = self.term.connect(&mut storage).map_err(|error| match error {
                DbError::Fenced => error,
                _ => DbError::Statement { reason: error.to_string(), retryable: true },
            });
            // Sending fails only after the term has ended.
            match job.run(store.map(|store| store as &mut dyn Store)) {
                FinishedJob::Task(job, Ok(StepOutcome::Continue)) => {
                    let _ = self.jobs.0.send(Job::Task(job));
                }
                finished => {
                    let _ = self.finished.send(finished);
                }
            }
        }
    }
}

//! The leader's retention thread. It scans in bounded steps on its own connection.
//!
//! The thread itself deletes only rows that the engine no longer needs: consumed or purged segments
//! (rows of messages), and the remaining rows of deleted queues and groups. Idle partitions are reported
//! to the engine, which removes them in one of its own commits.

use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use crossbeam_channel::{Receiver, RecvTimeoutError, Sender, bounded};

use super::config::RetentionConfig;
use super::scan::{Scan, ScanKind};
use super::schedule::{Changes, Schedule};
use crate::status::EngineStatus;
use crate::storage::Term;
use crate::types::RetentionStep;
use queen_metrics::lock;
use queen_postgres::DbError;
use queen_types::LastingError;

const STEP_PAUSE: Duration = Duration::from_millis(20);
const IDLE_SCAN_INTERVAL: Duration = Duration::from_secs(3_600);
/// Such a step writes at most about 8 MB of WAL.
const LOW_DISK_ROWS_MAX: i32 = 500;

/// Handle of the retention thread. Dropping it ends the thread after its current step.
pub(crate) struct RetentionWorker {
    pub(crate) results: Receiver<RetentionStep>,
    changes: Arc<Mutex<Changes>>,
    _stop: Sender<()>,
}

impl RetentionWorker {
    pub(crate) fn spawn(
        config: RetentionConfig,
        term: Arc<Term>,
        status: Arc<EngineStatus>,
    ) -> RetentionWorker {
        let (sender, mut results) = bounded(1);
        let (_stop, stopped) = bounded(0);
        let changes = Arc::<Mutex<Changes>>::default();
        let shared = Arc::clone(&changes);
        let (term_number, shared_status) = (term.number, Arc::clone(&status));
        let work = move || run(config, &term, &shared_status, &shared, &sender, &stopped);
        if let Err(error) = queen_affinity::spawn_with_same_pin("retention", work) {
            let text = format!("cannot start the retention thread: {error}; restart the broker");
            tracing::error!("{text}");
            status.set_retention_error(term_number, Some(LastingError::new(None, text)));
            results = crossbeam_channel::never();
        }
        RetentionWorker { results, changes, _stop }
    }

    /// Takes committed changes, whose queues the next round scans.
    pub(crate) fn report(&self, changes: &mut Changes) {
        lock(&self.changes).append(changes);
    }
}

/// One kind of scan. Each has its own error, because the others may succeed meanwhile.
struct ScheduledScan {
    scan: Scan,
    due: Instant,
    error: Option<LastingError>,
}

impl ScheduledScan {
    fn all(config: RetentionConfig) -> Vec<ScheduledScan> {
        let kinds = [
            ScanKind::Leftovers,
            ScanKind::ExpiredQueues,
            ScanKind::Consumed,
            ScanKind::Purged,
            ScanKind::SpoolPositions,
        ];
        let kinds = kinds.into_iter().chain(config.idle.map(ScanKind::Idle));
        let due = Instant::now() + config.interval;
        kinds.map(|kind| ScheduledScan { scan: Scan::new(kind), due, error: None }).collect()
    }

    /// Records the result of a step, and schedules the next.
    fn end_step(&mut self, error: Option<&DbError>, interval: Duration) {
        self.error = error.map(|error| {
            let text = format!("retention failed, will retry: {error}");
            tracing::warn!("{text}");
            LastingError::new(self.error.as_ref(), text)
        });
        self.due = Instant::now()
            + match self.scan.kind {
                _ if error.is_some() => interval.min(LastingError::RETRY_INTERVAL),
                _ if !self.scan.is_complete => STEP_PAUSE,
                ScanKind::Idle(_) | ScanKind::SpoolPositions => IDLE_SCAN_INTERVAL,
                _ => interval,
            };
    }
}

fn run(
    config: RetentionConfig,
    term: &Term,
    status: &EngineStatus,
    changes: &Mutex<Changes>,
    results: &Sender<RetentionStep>,
    stopped: &Receiver<()>,
) {
    let disk = &status.disk_reserve;
    let mut scans = ScheduledScan::all(config);
    let mut storage = None;
    let mut schedule = Schedule::new(config.interval, term.clock.now_us());
    let mut resume_at = Instant::now();
    while let Some(scheduled) = scans.iter_mut().min_by_key(|scheduled| scheduled.due)
        && stopped.recv_deadline(resume_at.max(scheduled.due)) == Err(RecvTimeoutError::Timeout)
    {
        let scan = &mut scheduled.scan;
        let started = Instant::now();
        let is_consumed = matches!(scan.kind, ScanKind::Consumed);
        let is_disk_low =
            disk.limits_deletions() || disk.usage().is_some_and(|it| it.is_nearly_full());
        let deletes_messages = is_consumed || matches!(scan.kind, ScanKind::Purged);
        if deletes_messages && !is_disk_low && term.clock.now_us() < lock(changes).paused_until_us {
            scheduled.due = started + config.interval;
            continue;
        }
        let step = term.connect(&mut storage).and_then(|store| {
            if is_consumed && scan.is_complete {
                let changed = std::mem::take(&mut *lock(changes));
                let changed = changed.into_queue_ids(store).ok();
                if is_disk_low {
                    schedule.end_postponements();
                }
                scan.queue_ids = schedule.start_round(changed, term.clock.now_us());
                if scan.queue_ids.as_ref().is_some_and(Vec::is_empty) {
                    return Ok(None);
                }
                // If the step fails, it is repeated with the same queues.
                scan.is_complete = false;
            }
            if !disk.limits_deletions() {
                return scan.step(store, config.rows_max);
            }
            if !scan.is_complete {
                store.checkpoint()?;
            }
            scan.step(store, config.rows_max.min(LOW_DISK_ROWS_MAX))
        });
        scan.due.drain(..).for_each(|(queue_id, due_us)| schedule.set_due(queue_id, due_us));
        if let Some((queue_id, partitions)) = scan.waste.take() {
            schedule.add_waste(queue_id, partitions, term.clock.now_us());
        }
        // Pausing for as long as the step took leaves half of the database's time to clients.
        resume_at = Instant::now() + started.elapsed();
        scheduled.end_step(step.as_ref().err(), config.interval);
        let oldest =
            scans.iter().filter_map(|scheduled| scheduled.error.as_ref()).min_by_key(|it| it.since);
        status.set_retention_error(term.number, oldest.cloned());
        if let Ok(Some(found)) = step {
            // Sending fails only after the term has ended.
            let _ = results.send(found);
        }
    }
}

//! The leader's retention thread. It scans in bounded steps on its own connection.
//!
//! The thread itself deletes only rows that the engine no longer needs: consumed segments (rows of
//! messages), and the remaining rows of deleted queues and groups. Idle partitions are reported to
//! the engine, which removes them in one of its own commits.

use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use crossbeam_channel::{Receiver, RecvTimeoutError, Sender, bounded};

use super::config::RetentionConfig;
use super::scan::{Scan, ScanKind};
use super::schedule::{Changes, Schedule};
use crate::disk_reserve::DiskReserve;
use crate::storage::Term;
use crate::types::RetentionStep;
use queen_metrics::lock;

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
        disk: Arc<DiskReserve>,
    ) -> RetentionWorker {
        let (sender, mut results) = bounded(1);
        let (_stop, stopped) = bounded(0);
        let changes = Arc::<Mutex<Changes>>::default();
        let shared = Arc::clone(&changes);
        let work = move || run(config, &term, &disk, &shared, &sender, &stopped);
        if let Err(error) = queen_affinity::spawn_with_same_pin("retention", work) {
            tracing::error!("cannot start the retention thread: {error}");
            results = crossbeam_channel::never();
        }
        RetentionWorker { results, changes, _stop }
    }

    /// Takes committed changes, whose queues the next round scans.
    pub(crate) fn report(&self, changes: &mut Changes) {
        lock(&self.changes).append(changes);
    }
}

fn run(
    config: RetentionConfig,
    term: &Term,
    disk: &DiskReserve,
    changes: &Mutex<Changes>,
    results: &Sender<RetentionStep>,
    stopped: &Receiver<()>,
) {
    let kinds = [
        ScanKind::Leftovers,
        ScanKind::ExpiredQueues,
        ScanKind::Consumed,
        ScanKind::SpoolPositions,
    ]
    .into_iter()
    .chain(config.idle.map(ScanKind::Idle));
    let mut scans: Vec<_> =
        kinds.map(|kind| (Instant::now() + config.interval, Scan::new(kind))).collect();
    let mut storage = None;
    let mut schedule = Schedule::new(config.interval, term.clock.now_us());
    let mut resume_at = Instant::now();
    while let Some((due, scan)) = scans.iter_mut().min_by_key(|(due, _)| *due)
        && stopped.recv_deadline(resume_at.max(*due)) == Err(RecvTimeoutError::Timeout)
    {
        let started = Instant::now();
        let is_consumed = matches!(scan.kind, ScanKind::Consumed);
        let is_disk_low =
            disk.limits_deletions() || disk.usage().is_some_and(|it| it.is_nearly_full());
        if is_consumed && !is_disk_low && term.clock.now_us() < lock(changes).paused_until_us {
            *due = started + config.interval;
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
        *due = Instant::now()
            + match (&step, scan.kind) {
                (Ok(_), _) if !scan.is_complete => STEP_PAUSE,
                (Ok(_), ScanKind::Idle(_) | ScanKind::SpoolPositions) => IDLE_SCAN_INTERVAL,
                _ => config.interval,
            };
        match step {
            Ok(Some(found)) => {
                // Sending fails only after the term has ended.
                let _ = results.send(found);
            }
            Ok(None) => {}
            Err(error) => tracing::warn!("retention failed, will retry: {error}"),
        }
    }
}

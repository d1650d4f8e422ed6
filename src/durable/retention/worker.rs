//! The leader's retention thread. It scans in bounded steps on its own connection.
//!
//! The thread itself deletes only rows that the engine no longer needs: consumed segments (rows of
//! messages), and the remaining rows of deleted queues and groups. Idle partitions are reported to
//! the engine, which removes them in one of its own commits.

use std::sync::Arc;
use std::time::{Duration, Instant};

use crossbeam_channel::{Receiver, RecvTimeoutError, Sender, bounded};

use super::config::RetentionConfig;
use super::scan::{Scan, ScanKind};
use crate::storage::Term;
use crate::types::RetentionStep;

const STEP_PAUSE: Duration = Duration::from_millis(20);
const IDLE_SCAN_INTERVAL: Duration = Duration::from_secs(3_600);

/// Handle of the retention thread. Dropping it ends the thread after its current step.
pub(crate) struct RetentionWorker {
    pub(crate) results: Receiver<RetentionStep>,
    _stop: Sender<()>,
}

impl RetentionWorker {
    pub(crate) fn spawn(config: RetentionConfig, term: Arc<Term>) -> RetentionWorker {
        let (sender, mut results) = bounded(1);
        let (_stop, stopped) = bounded(0);
        let thread = std::thread::Builder::new().name("retention".into());
        if let Err(error) = thread.spawn(move || run(config, &term, &sender, &stopped)) {
            tracing::error!("cannot start the retention thread: {error}");
            results = crossbeam_channel::never();
        }
        RetentionWorker { results, _stop }
    }
}

fn run(
    config: RetentionConfig,
    term: &Term,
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
    let mut resume_at = Instant::now();
    while let Some((due, scan)) = scans.iter_mut().min_by_key(|(due, _)| *due)
        && stopped.recv_deadline(resume_at.max(*due)) == Err(RecvTimeoutError::Timeout)
    {
        let started = Instant::now();
        let step = term.connect(&mut storage).and_then(|store| scan.step(store, config.rows_max));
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

//! Logs the workers that are lost, frozen or avoided.
//!
//! Shards record incidents, and the monitoring [flushes](WorkerLog::flush) them once per second. The
//! limit on the waiting ones therefore bounds the rate, however many workers fail together.

use std::sync::{Arc, Mutex};

use crate::types::{Member, QueueAddress};
use queen_metrics::lock;
use queen_types::TenantId;

/// For each [`Incident`] and flush. The others are only counted.
const LINES_MAX: usize = 5;

#[derive(Clone, Copy, Debug, derive_more::Display)]
pub(crate) enum Incident {
    #[display("worker lost: its session has ended")]
    Lost,
    #[display("worker lost: the link to its broker has closed")]
    LinkLost,
    #[display("worker frozen: it has stopped responding, so its session is closed")]
    Frozen,
    #[display("worker avoided: its calls fail or time out more often than those of the others")]
    Failing,
    #[display("worker avoided: it is much slower than the others")]
    Slow,
}

const INCIDENTS: usize = Incident::Slow as usize + 1;

#[derive(Debug, Default)]
pub struct WorkerLog {
    by_incident: Mutex<[Pending; INCIDENTS]>,
}

#[derive(Debug, Default)]
struct Pending {
    lines: Vec<Line>,
    omitted: u64,
}

#[derive(Debug)]
struct Line {
    incident: Incident,
    tenant: TenantId,
    service: Arc<str>,
    worker: Arc<Member>,
    running_calls: usize,
}

impl WorkerLog {
    #[cold]
    pub(crate) fn record(
        &self,
        incident: Incident,
        service: &QueueAddress,
        worker: &Arc<Member>,
        running_calls: usize,
    ) {
        let pending = &mut lock(&self.by_incident)[incident as usize];
        if pending.lines.len() == LINES_MAX {
            pending.omitted += 1;
            return;
        }
        pending.lines.push(Line {
            incident,
            tenant: service.tenant,
            service: Arc::clone(&service.name),
            worker: Arc::clone(worker),
            running_calls,
        });
    }

    /// Logs the incidents since the last call.
    pub fn flush(&self) {
        let all = std::mem::take(&mut *lock(&self.by_incident));
        for Pending { lines, omitted } in all {
            for (number, line) in (1..).zip(&lines) {
                tracing::warn!(
                    tenant = %line.tenant,
                    service = &*line.service,
                    worker = %line.worker.id,
                    client = line.worker.client.as_deref(),
                    running_calls = line.running_calls,
                    more = (number == LINES_MAX && omitted > 0).then_some(omitted),
                    "{}",
                    line.incident
                );
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::MemberKind;

    #[test]
    fn flood_of_one_incident_is_bounded_and_hides_no_other() {
        let log = WorkerLog::default();
        let service = QueueAddress::new(TenantId::DEFAULT, "q");
        let worker = Arc::new(Member::new(MemberKind::Worker, None));
        (0..100).for_each(|_| log.record(Incident::Lost, &service, &worker, 0));
        log.record(Incident::Slow, &service, &worker, 0);
        let counts = || lock(&log.by_incident).each_ref().map(|it| (it.lines.len(), it.omitted));
        assert_eq!(counts(), [(5, 95), (0, 0), (0, 0), (0, 0), (1, 0)]);
        log.flush();
        assert_eq!(counts(), [(0, 0); INCIDENTS]);
    }
}

//! The queues with `encryptionEnabled`, as far as a broker without a key knows them. The list keeps
//! their pushes out of the spool, which has no access to a queue's options, and degrades `/health`.
//!
//! A leader's list is complete, because it is read when the term starts and a leader without a key
//! cannot set the option. A follower's lacks the queues that have got the option since it was read.

use std::sync::Arc;
use std::time::{Duration, Instant};

use hashbrown::HashSet;

use super::{Engine, EngineRequest};
use crate::queue::missing_key;
use crate::storage::QueueName;
use crate::types::Command;
use queen_types::RequestError;

/// While there are such queues, the list is read again to notice when they are changed or deleted.
const REFRESH_INTERVAL: Duration = Duration::from_secs(1);
/// The query scans all queues, so the interval is at least this multiple of its duration.
const REFRESH_COST_FACTOR: u32 = 20;

#[derive(Default)]
pub(super) struct EncryptedQueues {
    names: HashSet<QueueName>,
    /// [`crate::status::EngineStatus::term`] at the last attempt to read the list.
    term: Option<Option<i64>>,
    /// Set unless the last attempt has found the list empty.
    refresh_at: Option<Instant>,
}

impl EncryptedQueues {
    pub(super) fn may_exist(&self) -> bool {
        self.refresh_at.is_some()
    }

    /// Fails if spooling the request would store plain text for one of the queues.
    pub(super) fn check(&self, request: &EngineRequest) -> Result<(), RequestError> {
        let Command::Push(items) = &*request.command else {
            return Ok(());
        };
        let is_listed = |queue: &str| {
            !self.names.is_empty()
                && self
                    .names
                    .contains(&QueueName { tenant: request.tenant, name: Arc::from(queue) })
        };
        let listed = items.iter().find(|item| is_listed(&item.queue));
        listed.map_or(Ok(()), |item| Err(missing_key::error(&item.queue)))
    }
}

impl Engine {
    /// Reads the list if this broker has no key, and its term has changed or a refresh is due.
    pub(super) fn refresh_encrypted_queues(&mut self) {
        if self.config.settings.cipher.has_key() {
            return;
        }
        let Some(storage) = &mut self.storage else {
            // A former leader may not connect again, and would stay degraded by an outdated list.
            return self.config.status.set_missing_key(None);
        };
        let queues = &mut self.responder.encrypted_queues;
        let term = Some(self.config.status.term());
        if queues.term == term && queues.refresh_at.is_none_or(|at| Instant::now() < at) {
            return;
        }
        let started = Instant::now();
        let result = storage.find_encrypted_queues(&mut || {
            self.config.leadership.record_progress();
            !self.shutdown.is_cancelled()
        });
        let interval = REFRESH_INTERVAL.max(started.elapsed() * REFRESH_COST_FACTOR);
        queues.term = term;
        queues.refresh_at = Some(Instant::now() + interval);
        match result {
            Ok(names) => {
                let reason = names.first().map(|queue| missing_key::describe(&queue.name));
                queues.refresh_at = queues.refresh_at.filter(|_| reason.is_some());
                queues.names = HashSet::from_iter(names);
                self.config.status.set_missing_key(reason);
            }
            Err(error) => self.handle_error(error),
        }
    }
}

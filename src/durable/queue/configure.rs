//! Plans `configure`: creates a queue or changes its options.
//!
//! `engine::dispatch` calls [`Planner::configure`], which adds the queue's row to the batch. The
//! reply is sent after the batch has committed.

use super::planner::{Plan, Planner, split_queue_name};
use super::warnings::ineffective_changes;
use crate::storage::QueueRow;
use crate::types::{Configure, Configured, OptionChange, QueueOptions, Reply};

impl Planner<'_> {
    pub(crate) fn configure(&mut self, configure: &Configure) -> Plan<Reply> {
        if matches!(configure.changes.encryption, OptionChange::Set(true))
            && !self.settings.cipher.has_key()
        {
            return Ok(Reply::NoEncryptionKey);
        }
        let queue = self.queue(&configure.queue)?;
        let before = match self.cache.queue(queue).row.clone() {
            Some(row) => row,
            None if configure.must_exist => return Ok(Reply::NoSuchQueue),
            None => QueueRow { options: QueueOptions::default(), ..self.new_queue_row(queue) },
        };
        let row = apply_changes(before.clone(), configure);
        let is_new = self.cache.queue(queue).row.is_none();
        if is_new {
            self.require_matching_groups(queue, &row.namespace, &row.task)?;
        } else if (&row.namespace, &row.task) != (&before.namespace, &before.task) {
            self.register_before_relabel(queue, &row)?;
        }
        // Messages pushed earlier in this batch are stored under the old options.
        self.batch.pack_all(self.cache, &self.settings.cipher);
        let delays = |row: &QueueRow| (row.options.delay_s, row.options.window_s);
        if is_new {
            self.create_queue(queue, row.clone());
        } else {
            self.save_queue(queue, row.clone());
        }
        if delays(&row) != delays(&before) {
            self.cache.reset_readiness(queue);
        }
        if row.options.max_size == 0 {
            self.cache.queue_mut(queue).backlog = None;
        }
        let mut warnings = configure.warnings.clone();
        warnings.extend(ineffective_changes(&configure.changes, self.options(queue)));
        Ok(Reply::Configured(Box::new(Configured {
            queue_id: row.id,
            queue: row.name,
            namespace: row.namespace,
            task: row.task,
            options: self.options(queue).clone(),
            warnings,
        })))
    }
}

fn apply_changes(row: QueueRow, Configure { changes, replace, .. }: &Configure) -> QueueRow {
    let (namespace, task) = split_queue_name(&row.name);
    let resolve = |change: &OptionChange<Box<str>>, stored: &str, default: &str| match change {
        OptionChange::Keep if !replace => stored.into(),
        OptionChange::Keep | OptionChange::Reset => default.into(),
        OptionChange::Set(value) => value.clone(),
    };
    let defaults = QueueOptions::default();
    QueueRow {
        namespace: resolve(&changes.namespace, &row.namespace, namespace),
        task: resolve(&changes.task, &row.task, task),
        options: changes.applied_to(if *replace { &defaults } else { &row.options }),
        ..row
    }
}

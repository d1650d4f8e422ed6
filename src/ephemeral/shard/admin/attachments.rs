//! Lets a higher layer use the name and the options of a queue, without the memory of the queues.

use std::sync::Arc;

use crate::registry::{Attachment, SharedTenant};
use crate::shard::event::{Effect, Event};
use crate::shard::lookup::{LOOKUP_ATTEMPTS_MAX, REMOVED_REPEATEDLY};
use crate::shard::{Shard, lookup};
use queen_types::{MonoTime, RequestError};

impl Shard {
    /// Attaches to a queue, or to a new placeholder if there is none. No limit of the queues applies, so
    /// the caller must charge about 1 KiB to a budget of its own. This must be the queue's home shard,
    /// which then emits its [`QueueEvent`](crate::shard::QueueEvent)s.
    ///
    /// # Errors
    /// The queue belongs to another broker, or is being deleted repeatedly.
    pub fn attach(
        &mut self,
        now: MonoTime,
        tenant: &Arc<SharedTenant>,
        name: &str,
        effects: &mut Vec<Effect>,
    ) -> Result<Attachment, RequestError> {
        let event = &mut Event::new(now, effects);
        let mut attach = || {
            for _ in 0..LOOKUP_ATTEMPTS_MAX {
                if self.store.registry.has_moved(tenant.id(), name) {
                    return Err(RequestError::OwnerMoved);
                }
                let key = lookup::find_queue(&mut self.store, event, tenant.id(), name)
                    .unwrap_or_else(|| {
                        let shared = self.store.registry.find_or_placeholder(
                            self.store.settings.shard,
                            tenant,
                            name,
                        );
                        shared.touch(now);
                        lookup::add_new_queue(&mut self.store, event, shared)
                    });
                // A move since the first check may have missed the queue that was just created.
                if !self.store.registry.has_moved(tenant.id(), name)
                    && let Some(attachment) = Attachment::new(&self.store.queues[key].shared)
                {
                    return Ok(attachment);
                }
            }
            Err(REMOVED_REPEATEDLY)
        };
        let result = attach();
        self.finish_event(event);
        result
    }

    /// Ends an attachment. That removes a placeholder.
    pub fn detach(&mut self, now: MonoTime, attachment: Attachment, effects: &mut Vec<Effect>) {
        let queue = Arc::clone(&attachment);
        drop(attachment);
        let event = &mut Event::new(now, effects);
        if let Some(key) =
            lookup::find_local_queue(&mut self.store, event, queue.tenant().id(), queue.name())
            && self.store.queues[key].shared.is_placeholder()
        {
            lookup::remove_queue(&mut self.store, event, key);
        }
        self.finish_event(event);
    }
}

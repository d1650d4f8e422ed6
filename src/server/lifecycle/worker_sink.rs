//! Sends replies and commands from worker threads (engine, catalog and query pool) to the shard
//! cores, over the mesh of channels between threads.

use std::sync::{Arc, Mutex, MutexGuard};

use crate::core::frame::{Frame, ReplyFrame, WorkerReply};
use crate::notifiers::CoreNotifiers;
use queen_channel::MeshEndpoint;
use queen_types::{ReplySink, RequestError, RequestId};

/// A mesh endpoint that several workers can share. An endpoint per worker would give every shard
/// more channels to poll. Shards never take the lock.
#[derive(Clone)]
pub(crate) struct WorkerSink {
    mesh: Arc<Mutex<MeshEndpoint<Frame>>>,
    notifiers: CoreNotifiers,
}

impl WorkerSink {
    pub(crate) fn new(mesh: MeshEndpoint<Frame>, notifiers: CoreNotifiers) -> WorkerSink {
        WorkerSink { mesh: Arc::new(Mutex::new(mesh)), notifiers }
    }

    pub(crate) fn mesh(&self) -> MutexGuard<'_, MeshEndpoint<Frame>> {
        self.mesh.lock().expect("a panic aborts the process")
    }

    pub(crate) fn reply(&self, request_id: RequestId, reply: WorkerReply) {
        if request_id != RequestId::NONE {
            let frame = Frame::WorkerReply(Box::new(ReplyFrame { request_id, reply }));
            self.mesh().reply(request_id.core, frame);
        }
    }

    /// See [`ReplySink::flush`].
    pub(crate) fn flush(&self) -> bool {
        let mut mesh = self.mesh();
        mesh.flush();
        self.notifiers.wake(mesh.take_wakeups());
        mesh.overflow_len() > 0
    }
}

impl<T: Into<WorkerReply>> ReplySink<T> for WorkerSink {
    fn send(&mut self, request_id: RequestId, result: Result<T, RequestError>) {
        self.reply(request_id, result.map_or_else(WorkerReply::Rejected, T::into));
    }

    fn flush(&mut self) -> bool {
        WorkerSink::flush(self)
    }
}

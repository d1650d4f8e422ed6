//! A thread that takes CPU-heavy work off an event loop.

use std::io;
use std::os::unix::net::UnixStream;
use std::sync::mpsc;
use std::thread;
use std::time::Duration;

use super::{WakeReceiver, sleep};

const POLL_INTERVAL: Duration = Duration::from_millis(1);

/// Runs jobs in order. The queue is unbounded, so callers must limit the number of jobs. The thread
/// ends when this is dropped.
#[derive(Debug)]
pub struct OffloadThread {
    jobs: mpsc::Sender<Box<dyn FnOnce() + Send>>,
}

impl OffloadThread {
    /// Starts the thread, which inherits the caller's CPU affinity.
    ///
    /// # Errors
    /// The thread cannot be created.
    pub fn start(name: String) -> io::Result<OffloadThread> {
        let (jobs, queue) = mpsc::channel::<Box<dyn FnOnce() + Send>>();
        thread::Builder::new().name(name).spawn(move || queue.into_iter().for_each(|job| job()))?;
        Ok(OffloadThread { jobs })
    }

    /// Runs `job` and returns its result.
    pub async fn run<T: Send + 'static>(&self, job: impl FnOnce() -> T + Send + 'static) -> T {
        // Wakers cannot cross threads, so the job closes a socket instead.
        let sockets =
            UnixStream::pair().and_then(|(ours, theirs)| Ok((WakeReceiver::new(ours)?, theirs)));
        let (finished, signal) = sockets.ok().unzip();
        let (sender, result) = mpsc::sync_channel(1);
        let job = move || {
            // The receiver is gone only if the runtime has stopped.
            let _ = sender.send(job());
            drop(signal);
        };
        self.jobs.send(Box::new(job)).expect("the thread is running");
        if let Some(finished) = finished {
            let _ = finished.wait().await;
        }
        // Polls only if the socket failed, for example for lack of descriptors.
        loop {
            match result.try_recv() {
                Ok(value) => return value,
                Err(_) => sleep(POLL_INTERVAL).await,
            }
        }
    }
}

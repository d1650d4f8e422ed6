//! A thread that takes CPU-heavy work off an event loop.

use std::io;
use std::os::unix::net::UnixStream;
use std::sync::mpsc;
use std::thread;
use std::time::Duration;

use super::{WakeReceiver, sleep};
use queen_types::{FairQueue, TenantId};

const POLL_INTERVAL: Duration = Duration::from_millis(1);

type OffloadJob = Box<dyn FnOnce() + Send>;

/// Runs the jobs of each tenant in order, and serves tenants round-robin. The queue is unbounded, so
/// callers must limit the number of jobs. The thread ends when this is dropped.
#[derive(Debug)]
pub struct OffloadThread {
    jobs: mpsc::Sender<(Option<TenantId>, OffloadJob)>,
}

impl OffloadThread {
    /// Starts the thread, which inherits the caller's CPU affinity.
    ///
    /// # Errors
    /// The thread cannot be created.
    pub fn start(name: String) -> io::Result<OffloadThread> {
        let (jobs, queue) = mpsc::channel();
        thread::Builder::new().name(name).spawn(move || run_jobs(&queue))?;
        Ok(OffloadThread { jobs })
    }

    /// Runs `job` and returns its result.
    pub async fn run<T: Send + 'static>(
        &self,
        tenant: Option<TenantId>,
        job: impl FnOnce() -> T + Send + 'static,
    ) -> T {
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
        self.jobs.send((tenant, Box::new(job))).expect("the thread is running");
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

fn run_jobs(queue: &mpsc::Receiver<(Option<TenantId>, OffloadJob)>) {
    let mut waiting = FairQueue::default();
    while let Ok((tenant, job)) = queue.recv() {
        waiting.push(tenant, job);
        while let Some((tenant, job)) = waiting.pop_front() {
            job();
            // The tenant goes behind those that arrived while its job ran.
            queue.try_iter().for_each(|(tenant, job)| waiting.push(tenant, job));
            waiting.end_turn(tenant);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tenants_take_turns() {
        let (jobs, queue) = mpsc::channel();
        let (finished, order) = mpsc::channel();
        for (number, tenant) in [1, 1, 1, 1, 2, 2, 3].into_iter().enumerate() {
            let finished = finished.clone();
            let job: OffloadJob = Box::new(move || finished.send(number).unwrap());
            jobs.send((Some(TenantId::from_u128(tenant)), job)).unwrap();
        }
        drop(jobs);
        run_jobs(&queue);
        assert_eq!(Vec::from_iter(order.try_iter()), [0, 4, 6, 1, 5, 2, 3]);
    }
}

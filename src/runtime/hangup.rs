//! Detects that a peer has closed a connection whose input is not being read. Waiting for
//! readability cannot do that, because unread input already makes the socket readable.

use std::io;
use std::os::fd::OwnedFd;
use std::time::Duration;

use rustix::buffer::spare_capacity;
use rustix::event::Timespec;
use rustix::event::epoll::{self, CreateFlags, EventData, EventFlags};

use super::readiness::Readiness;
use super::{Stream, sleep};

const EVENTS_MAX: usize = 256;

/// Used if the driver cannot wait for an epoll instance. glommio waits only for sockets.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// An epoll instance that reports each watched stream once, when it receives a FIN or a reset.
#[derive(Debug)]
pub struct HangupWatcher {
    epoll: OwnedFd,
    readiness: Option<Readiness>,
}

impl HangupWatcher {
    /// # Errors
    /// The process has no free descriptors.
    pub fn new() -> io::Result<HangupWatcher> {
        let epoll = epoll::create(CreateFlags::CLOEXEC)?;
        let readiness = Readiness::new(epoll.try_clone()?).ok();
        Ok(HangupWatcher { epoll, readiness })
    }

    /// Watches `stream` until it is closed.
    ///
    /// # Errors
    /// The stream is already watched, or the kernel's limit on watches is reached.
    pub fn watch(&self, stream: &Stream, token: u64) -> io::Result<()> {
        let flags = EventFlags::RDHUP | EventFlags::ONESHOT;
        Ok(epoll::add(&self.epoll, stream, EventData::new_u64(token), flags)?)
    }

    /// Waits for hangups, and returns their tokens. There may be none.
    pub async fn next(&self) -> Vec<u64> {
        let has_waited = match &self.readiness {
            Some(readiness) => readiness.readable().await.is_ok(),
            None => false,
        };
        if !has_waited {
            sleep(POLL_INTERVAL).await;
        }
        let mut events: Vec<epoll::Event> = Vec::with_capacity(EVENTS_MAX);
        let no_wait = Timespec { tv_sec: 0, tv_nsec: 0 };
        // After an error, the next call reports the events.
        let _ = epoll::wait(&self.epoll, spare_capacity(&mut events), Some(&no_wait));
        events.into_iter().map(|event| event.data.u64()).collect()
    }
}

//! Serves until the process is told to stop.

use std::sync::LazyLock;
use std::time::{Duration, Instant};
use std::{io, thread};

use signal_hook::consts::{SIGINT, SIGTERM};
use signal_hook::iterator::Signals;
use signal_hook::low_level::emulate_default_handler;
use tokio::sync::watch;

use crate::{Client, Error};

/// A launcher such as `npm` forwards a signal that its child has also received, within this time.
const FORWARDING_DELAY_MAX: Duration = Duration::from_millis(500);

static STOP: LazyLock<io::Result<StopSignals>> = LazyLock::new(|| {
    let signals = Signals::new([SIGTERM, SIGINT])?;
    let stop = StopSignals::default();
    let handler = stop.clone();
    thread::Builder::new()
        .name("queen-signals".to_owned())
        .spawn(move || handler.handle(signals))?;
    Ok(stop)
});

#[derive(Clone, Default)]
struct StopSignals {
    /// Has a receiver for each `run` that waits for a signal.
    waiting: watch::Sender<()>,
    /// Has a receiver for each `run` that has not returned.
    running: watch::Sender<()>,
}

impl StopSignals {
    fn handle(&self, mut signals: Signals) {
        let mut first: Option<(i32, Instant)> = None;
        for signal in &mut signals {
            let is_forwarded = first
                .is_some_and(|(first, at)| first == signal && at.elapsed() < FORWARDING_DELAY_MAX);
            if self.waiting.send(()).is_ok() {
                first = Some((signal, Instant::now()));
            } else if !is_forwarded && (signal == SIGINT || self.running.is_closed()) {
                // A handler cannot be uninstalled, so it also takes the default action after `run`.
                let _ = emulate_default_handler(signal);
            }
        }
    }
}

impl Client {
    /// Waits for SIGTERM or SIGINT, and then [closes](crate::Service::close) this client's services
    /// and the workers of its queues.
    /// Meanwhile, SIGTERM is ignored, and SIGINT ends the process at once. After this has returned,
    /// both end it. A signal that is repeated within 0.5 s counts once.
    /// Subscriptions and watches stay open until they are closed or dropped.
    ///
    /// Nothing else in the library handles signals. A program with handlers of its own should close
    /// its services itself.
    ///
    /// # Errors
    /// - [`Error::Rejected`], after closing the services, if a broker rejects the token and there is
    ///   no [`TokenSource`](crate::TokenSource) to renew it.
    /// - [`Error::Invalid`] if the signal handlers cannot be installed.
    pub async fn run(&self) -> Result<(), Error> {
        let stop = STOP.as_ref().map_err(Error::invalid)?;
        let mut signal = stop.waiting.subscribe();
        let _running = stop.running.subscribe();
        let mut rejection = self.connector.token.rejection.subscribe();
        let error = tokio::select! {
            _ = signal.changed() => None,
            _ = rejection.changed() => rejection.borrow().clone(),
        };
        drop(signal);
        self.services.close().await;
        error.map_or(Ok(()), Err)
    }
}

//! Serves until the process is told to stop.

use std::sync::LazyLock;
use std::{io, thread};

use signal_hook::consts::{SIGINT, SIGTERM};
use signal_hook::iterator::Signals;
use signal_hook::low_level::emulate_default_handler;
use tokio::sync::broadcast;

use crate::{Client, Error};

static STOP: LazyLock<io::Result<broadcast::Sender<()>>> = LazyLock::new(|| {
    let mut signals = Signals::new([SIGTERM, SIGINT])?;
    let stop = broadcast::Sender::new(1);
    let sender = stop.clone();
    thread::Builder::new().name("queen-signals".to_owned()).spawn(move || {
        for signal in &mut signals {
            // A handler cannot be uninstalled, so it takes the default action unless `run` waits.
            if sender.send(()).is_err() {
                let _ = emulate_default_handler(signal);
            }
        }
    })?;
    Ok(stop)
});

impl Client {
    /// Waits for SIGTERM or SIGINT, and then [closes](crate::Service::close) this client's services.
    /// A further signal ends the process at once, also after this has returned.
    ///
    /// Nothing else in the library handles signals. A program with handlers of its own should close
    /// its services itself.
    ///
    /// # Errors
    /// [`Error::Invalid`] if the signal handlers cannot be installed.
    pub async fn run(&self) -> Result<(), Error> {
        let mut stop = STOP.as_ref().map_err(Error::invalid)?.subscribe();
        let _ = stop.recv().await;
        drop(stop);
        self.services.close().await;
        Ok(())
    }
}

//! Loads the TLS certificate at startup, when its files change, and on SIGHUP.

use std::os::unix::fs::MetadataExt;
use std::sync::Arc;
use std::sync::mpsc::{self, Receiver};
use std::thread;
use std::time::Duration;

use signal_hook::consts::SIGHUP;
use signal_hook::iterator::Signals;

use super::os_error;
use crate::lifecycle::fatal::Fatal;
use queen_tls::{CertificateFiles, ServerTls};

const POLL_INTERVAL: Duration = Duration::from_secs(2);

/// The inode, size and change time of both files, after following symbolic links.
#[derive(Clone, Copy, PartialEq)]
struct FilesVersion([Option<(u64, u64, i64, i64)>; 2]);

impl FilesVersion {
    fn of(files: &CertificateFiles) -> FilesVersion {
        FilesVersion([&files.chain, &files.key].map(|path| {
            let file = path.metadata().ok().filter(|file| file.is_file())?;
            Some((file.ino(), file.size(), file.ctime(), file.ctime_nsec()))
        }))
    }
}

/// SIGHUP is handled even without TLS, so that reloading the service never terminates it.
pub(super) fn start(files: Option<CertificateFiles>) -> Result<Option<Arc<ServerTls>>, Fatal> {
    let mut signals = Signals::new([SIGHUP]).map_err(os_error("installing signal handlers"))?;
    let (sender, sighups) = mpsc::channel();
    spawn("sighup", move || {
        for _ in signals.forever() {
            if sender.send(()).is_err() {
                tracing::info!("ignoring SIGHUP: there is no TLS certificate to reload");
            }
        }
    })?;
    let Some(files) = files else {
        return Ok(None);
    };
    let version = FilesVersion::of(&files);
    let tls = ServerTls::load(files.clone());
    let tls = Arc::new(tls.map_err(|err| Fatal::Configuration { errors: vec![err] })?);
    let shared = Arc::clone(&tls);
    spawn("tls-reload", move || watch(&shared, &files, version, &sighups))?;
    Ok(Some(tls))
}

fn spawn(name: &str, run: impl FnOnce() + Send + 'static) -> Result<(), Fatal> {
    let thread = thread::Builder::new().name(name.into()).spawn(run);
    thread.map(drop).map_err(os_error("starting a TLS reload thread"))
}

/// A change is loaded once two polls agree, because a chain that is still being written can be valid.
/// A failed reload is repeated, because a certificate can become valid later.
fn watch(tls: &ServerTls, files: &CertificateFiles, first: FilesVersion, sighups: &Receiver<()>) {
    let (mut loaded, mut previous, mut rejected) = (first, first, None);
    loop {
        let is_requested = sighups.recv_timeout(POLL_INTERVAL).is_ok();
        let current = FilesVersion::of(files);
        if is_requested || (current != loaded && current == previous) {
            match tls.reload() {
                Ok(()) => {
                    (loaded, rejected) = (current, None);
                    tracing::info!("reloaded the TLS certificate");
                }
                Err(_) if rejected == Some(current) && !is_requested => {}
                Err(err) => {
                    rejected = Some(current);
                    tracing::error!("keeping the previous TLS certificate: {err}");
                }
            }
        }
        previous = current;
    }
}

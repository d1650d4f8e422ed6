//! Loads the TLS certificate at startup and on SIGHUP.

use std::sync::Arc;
use std::thread;

use signal_hook::consts::SIGHUP;
use signal_hook::iterator::Signals;

use super::os_error;
use crate::lifecycle::fatal::Fatal;
use queen_tls::{CertificateFiles, ServerTls};

/// SIGHUP is handled even without TLS, so that reloading the service never terminates it.
pub(super) fn start(files: Option<CertificateFiles>) -> Result<Option<Arc<ServerTls>>, Fatal> {
    let mut signals = Signals::new([SIGHUP]).map_err(os_error("installing signal handlers"))?;
    let tls = files
        .map(ServerTls::load)
        .transpose()
        .map_err(|err| Fatal::Configuration { errors: vec![err] })?
        .map(Arc::new);
    let shared = tls.clone();
    let reload = move |_| match shared.as_deref().map(ServerTls::reload) {
        Some(Ok(())) => tracing::info!("reloaded the TLS certificate"),
        Some(Err(err)) => tracing::error!("keeping the previous TLS certificate: {err}"),
        None => tracing::info!("ignoring SIGHUP: there is no TLS certificate to reload"),
    };
    thread::Builder::new()
        .name("tls-reload".into())
        .spawn(move || signals.forever().for_each(reload))
        .map_err(os_error("starting the TLS reload thread"))?;
    Ok(tls)
}

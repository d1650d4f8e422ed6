//! Reports startup and shutdown to the log, to systemd and in `QUEEN_READY_FILE`.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::{fs, io};

use sd_notify::NotifyState;

use crate::lifecycle::shutdown::StopSignal;
use queen_config::Config;

/// Call this once every shard accepts connections on `address`.
pub(super) fn ready(config: &Config, address: SocketAddr) -> io::Result<()> {
    let dashboard = dashboard_url(address, config.server.tls.is_some());
    if let Some(path) = &config.server.ready_file {
        fs::write(path, format!("{}\n", dashboard.trim_end_matches('/')))?;
    }
    tracing::info!(%address, version = env!("CARGO_PKG_VERSION"), %dashboard, "queen is listening");
    notify_systemd(&[NotifyState::Ready, NotifyState::Status(&dashboard)]);
    Ok(())
}

pub(super) fn stopping(signal: StopSignal) {
    tracing::info!(?signal, "stopping");
    notify_systemd(&[NotifyState::Stopping]);
}

/// Does nothing unless `NOTIFY_SOCKET` is set.
fn notify_systemd(states: &[NotifyState<'_>]) {
    if let Err(err) = sd_notify::notify(states) {
        tracing::warn!("cannot notify systemd through NOTIFY_SOCKET: {err}");
    }
}

/// Browsers refuse wildcard addresses, so those become the loopback address.
fn dashboard_url(mut address: SocketAddr, has_tls: bool) -> String {
    match address.ip() {
        IpAddr::V4(Ipv4Addr::UNSPECIFIED) => address.set_ip(Ipv4Addr::LOCALHOST.into()),
        IpAddr::V6(Ipv6Addr::UNSPECIFIED) => address.set_ip(Ipv6Addr::LOCALHOST.into()),
        _ => {}
    }
    let scheme = if has_tls { "https" } else { "http" };
    format!("{scheme}://{address}/")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn dashboard_url_has_no_wildcard() {
        for (address, has_tls, url) in [
            ("0.0.0.0:6632", false, "http://127.0.0.1:6632/"),
            ("[::]:6632", false, "http://[::1]:6632/"),
            ("10.0.0.7:443", true, "https://10.0.0.7:443/"),
        ] {
            assert_eq!(dashboard_url(address.parse().unwrap(), has_tls), url);
        }
    }
}

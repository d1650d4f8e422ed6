//! Reports startup and shutdown to the log, to systemd and in `QUEEN_READY_FILE`.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::{self as unix, UnixDatagram};
use std::path::Path;
use std::{env, fs, io};

use crate::lifecycle::shutdown::StopSignal;
use queen_config::Config;

/// The broker that client commands use without `--url`.
const DEFAULT_URL: &str = "http://127.0.0.1:6632";

/// Call this once every shard accepts connections on `address`.
pub(super) fn ready(config: &Config, address: SocketAddr) -> io::Result<()> {
    let dashboard = dashboard_url(address, config.server.tls.is_some());
    if let Some(path) = &config.server.ready_file {
        fs::write(path, format!("{}\n", dashboard.trim_end_matches('/')))?;
    }
    let socket = config.server.socket.as_deref().and_then(Path::to_str);
    let version = env!("CARGO_PKG_VERSION");
    tracing::info!(%address, socket, version, %dashboard, "queen is listening");
    // Otherwise the commands would need a token, a tenant or a trusted certificate.
    if config.jwt.is_none() && !config.tenancy.header && config.server.tls.is_none() {
        let commands = first_call(&program(), dashboard.trim_end_matches('/'));
        tracing::info!("to make a first call, run this in another terminal:\n{commands}");
    }
    notify_systemd(&format!("READY=1\nSTATUS={dashboard}\n"));
    Ok(())
}

pub(super) fn stopping(signal: StopSignal) {
    tracing::info!(?signal, "stopping");
    notify_systemd("STOPPING=1\n");
}

/// Implements sd_notify(3). Does nothing unless `NOTIFY_SOCKET` is set.
fn notify_systemd(state: &str) {
    let Some(socket) = env::var_os("NOTIFY_SOCKET") else {
        return;
    };
    let address = match socket.as_encoded_bytes().strip_prefix(b"@") {
        Some(name) => unix::SocketAddr::from_abstract_name(name),
        None => unix::SocketAddr::from_pathname(&socket),
    };
    let send = |address| UnixDatagram::unbound()?.send_to_addr(state.as_bytes(), &address);
    if let Err(err) = address.and_then(send) {
        tracing::warn!("cannot notify systemd through NOTIFY_SOCKET: {err}");
    }
}

/// Shell commands that start a worker and call it. The README and the dashboard show the same.
fn first_call(program: &str, url: &str) -> String {
    let option = if url == DEFAULT_URL { String::new() } else { format!(" --url {}", quote(url)) };
    let route = quote(&format!("{url}/api/v1/ephemeral/request"));
    let body = r#"{"queue":"greet","payload":"Ada","waitForResponder":true}"#;
    format!(
        "  {} reply greet '\"Hello!\"'{option} &\n  curl -s {route} -d '{body}'",
        quote(program)
    )
}

/// The path of this executable, or only its name if that finds it in `PATH`.
fn program() -> String {
    let path = env::var_os("PATH").unwrap_or_default();
    let in_path = env::split_paths(&path).find_map(|dir| dir.join("queen").canonicalize().ok());
    let own = env::current_exe().ok().filter(|own| Some(own) != in_path.as_ref());
    own.as_deref().and_then(Path::to_str).unwrap_or("queen").to_owned()
}

/// Quotes a word for a POSIX shell, if it needs that.
fn quote(word: &str) -> String {
    let is_plain =
        word.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"/:._-".contains(&byte));
    if is_plain { word.to_owned() } else { format!("'{}'", word.replace('\'', r"'\''")) }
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
    fn first_call_names_only_another_url_and_quotes_special_characters() {
        assert!(
            first_call("queen", DEFAULT_URL).starts_with("  queen reply greet '\"Hello!\"' &\n")
        );
        let commands = first_call("/Ada's files/queen", "http://[::1]:1");
        let worker = r#"'/Ada'\''s files/queen' reply greet '"Hello!"' --url 'http://[::1]:1' &"#;
        assert!(
            commands.contains(worker) && commands.contains("-s 'http://[::1]:1/"),
            "{commands}"
        );
    }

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

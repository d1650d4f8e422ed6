//! Parses `QUEEN_CORS_ORIGINS` and `QUEEN_ALLOWED_HOSTS` into the form in which requests are
//! compared with them, and rejects the entries that no request would match.

use std::net::{Ipv4Addr, Ipv6Addr};
use std::num::NonZeroU16;

pub(super) fn origins(text: &str) -> Result<Vec<String>, &'static str> {
    list(text, origin).ok_or(
        "* or comma-separated origins of pages, without a path, wildcard or final dot, such as \
         https://app.example",
    )
}

pub(super) fn host_names(text: &str) -> Result<Vec<String>, &'static str> {
    list(text, host_name).ok_or(
        "* or comma-separated host names without a port, such as queen.example or .example.com",
    )
}

fn list(text: &str, parse: fn(&str) -> Option<String>) -> Option<Vec<String>> {
    let entries = text.split(',').map(str::trim);
    entries.map(|entry| if entry == "*" { Some(entry.to_owned()) } else { parse(entry) }).collect()
}

fn host_name(entry: &str) -> Option<String> {
    let entry = entry.strip_suffix('.').unwrap_or(entry);
    is_domain(entry.strip_prefix('.').unwrap_or(entry)).then(|| entry.to_owned())
}

/// Returns the origin as browsers send it (RFC 6454, section 6.2).
fn origin(entry: &str) -> Option<String> {
    let (scheme, authority) = entry.split_once("://")?;
    let default_port = match scheme.to_ascii_lowercase().as_str() {
        "http" => 80,
        "https" => 443,
        // The origin of a WebSocket is that of its page.
        "ws" | "wss" => return None,
        // Extensions and embedded browsers have their own rules, as in `app://.`.
        _ => return (is_word(scheme, ".+") && is_word(authority, ".:[]")).then(|| entry.into()),
    };
    let (host, port) = match authority.rsplit_once(':') {
        Some((host, port)) if !authority.ends_with(']') => {
            (host, port.parse::<NonZeroU16>().ok()?.get())
        }
        _ => (authority, default_port),
    };
    let port = if port == default_port { String::new() } else { format!(":{port}") };
    Some(format!("{scheme}://{}{port}", origin_host(host)?))
}

fn origin_host(host: &str) -> Option<String> {
    if let Some(address) = host.strip_prefix('[') {
        let address: Ipv6Addr = address.strip_suffix(']')?.parse().ok()?;
        return Some(match address.segments() {
            // Rust would write the end as an IPv4 address, but browsers do not.
            [0, 0, 0, 0, 0, 0xffff, high, low] => format!("[::ffff:{high:x}:{low:x}]"),
            _ => format!("[{address}]"),
        });
    }
    // Browsers rewrite a short or padded address, such as `127.1`.
    let is_numeric = host.rsplit('.').next()?.bytes().all(|byte| byte.is_ascii_digit());
    let is_valid = if is_numeric { host.parse::<Ipv4Addr>().is_ok() } else { is_domain(host) };
    is_valid.then(|| host.to_owned())
}

fn is_domain(text: &str) -> bool {
    text.split('.').all(|label| is_word(label, ""))
}

fn is_word(text: &str, also_allowed: &str) -> bool {
    let is_allowed = |c: char| c.is_ascii_alphanumeric() || "-_".contains(c);
    !text.is_empty() && text.chars().all(|c| is_allowed(c) || also_allowed.contains(c))
}

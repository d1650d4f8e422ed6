//! Selects a proxy from the environment by curl's rules.

use std::net::IpAddr;

/// curl's port for an `http` proxy whose URL has none.
pub const DEFAULT_PORT: u16 = 1080;

/// Returns the name and value of the variable that has the proxy for `host`, if it needs one.
pub fn select(
    is_https: bool,
    host: &str,
    environment: impl Fn(&str) -> Option<String>,
) -> Option<(&'static str, String)> {
    let first_set = |names: &[&'static str]| {
        names.iter().find_map(|&name| Some((name, environment(name).filter(|v| !v.is_empty())?)))
    };
    let host = host.trim_matches(['[', ']']);
    if first_set(&["no_proxy", "NO_PROXY"]).is_some_and(|(_, list)| is_exempt(host, &list)) {
        None
    } else if is_https {
        first_set(&["https_proxy", "HTTPS_PROXY", "all_proxy", "ALL_PROXY"])
    } else {
        // Not `HTTP_PROXY`, which a request header can set in a CGI program.
        first_set(&["http_proxy", "all_proxy", "ALL_PROXY"])
    }
}

/// The error for a variable whose value is not a supported proxy. The value may have a password.
pub fn unsupported(variable: &str) -> String {
    format!("{variable} must be an http:// or https:// proxy; change it, or set no_proxy")
}

/// `list` is `*`, or has domains, addresses and CIDR blocks.
fn is_exempt(host: &str, list: &str) -> bool {
    let mut entries = list.split([',', ' ', '\t']).filter(|entry| !entry.is_empty());
    match host.parse() {
        _ if list == "*" => true,
        Ok(address) => entries.any(|entry| is_in_block(address, entry) == Some(true)),
        Err(_) => entries.any(|entry| is_in_domain(host, entry)),
    }
}

fn is_in_domain(host: &str, domain: &str) -> bool {
    let with_leading_dot = |name: &str| format!(".{}", name.trim_matches('.').to_lowercase());
    with_leading_dot(host).ends_with(&with_leading_dot(domain))
}

/// Returns `None` if `block` is not an address or CIDR block of the same family.
fn is_in_block(address: IpAddr, block: &str) -> Option<bool> {
    let (network, prefix) = block.split_once('/').unzip();
    let (difference, width): (u128, u32) = match (address, network.unwrap_or(block).parse().ok()?) {
        (IpAddr::V4(ours), IpAddr::V4(theirs)) => ((ours.to_bits() ^ theirs.to_bits()).into(), 32),
        (IpAddr::V6(ours), IpAddr::V6(theirs)) => (ours.to_bits() ^ theirs.to_bits(), 128),
        _ => return None,
    };
    let prefix_bits = prefix.map_or(Ok(width), str::parse).ok()?;
    Some(difference.checked_shr(width.checked_sub(prefix_bits)?).unwrap_or(0) == 0)
}

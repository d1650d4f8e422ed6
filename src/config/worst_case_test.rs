//! Evaluates the table of the worst-case memory in `docs/internals/limits.md` with the default settings.

use std::fs;

use clap::CommandFactory;

use super::load::tests::load;
use super::parse::env_names;
use super::settings::Settings;
use queen_types::limits::{
    CONNECTION_BYTES, LINK_BYTES, LINKS_BYTES_MAX, MONITORED_QUEUES_MAX, TLS_LARGE_BUFFERS_BYTES,
};

const SHARDS: u64 = 8;
/// The memory that TLS can add to a connection: its keys, a record before and after decryption, and
/// small buffers for reading and writing.
const TLS_CONNECTION_BYTES: usize = 64 * 1024;

fn default_of(name: &str) -> u64 {
    let command = Settings::command();
    let setting = command.get_arguments().find(|arg| env_names(arg).contains(&name));
    let default = setting.and_then(|setting| setting.get_default_values().first());
    let number = default.and_then(|default| default.to_str()?.parse().ok());
    number.unwrap_or_else(|| panic!("{name} has no numeric default"))
}

fn max_connections_with_tls() -> u64 {
    let config = load(&[], &[("QUEEN_TLS_CERT", "cert.pem"), ("QUEEN_TLS_KEY", "key.pem")]);
    config.unwrap().server.max_connections as u64
}

/// Evaluates a sum of products, up to a closing parenthesis. Other words are ignored.
fn evaluate(words: &mut std::str::SplitWhitespace<'_>) -> u64 {
    let mut sum = 0;
    let mut product = 1;
    while let Some(word) = words.next() {
        match word.trim_matches('`') {
            ")" => break,
            "(" => product *= evaluate(words),
            "+" => sum += std::mem::replace(&mut product, 1),
            "/" => product /= words.next().unwrap().parse::<u64>().unwrap(),
            "KiB" => product <<= 10,
            "MiB" => product <<= 20,
            "GiB" => product <<= 30,
            "shards" => product *= SHARDS,
            "QUEEN_MAX_CONNECTIONS" => product *= max_connections_with_tls(),
            name if name.starts_with("QUEEN_") => product *= default_of(name),
            other => product *= other.replace(',', "").parse().unwrap_or(1),
        }
    }
    sum + product
}

#[test]
fn documented_worst_case_follows_from_the_defaults() {
    let page =
        fs::read_to_string(concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/internals/limits.md"));
    let page = page.unwrap();
    let (_, section) = page.split_once("### Worst case").unwrap();
    let rows = section.lines().skip_while(|line| !line.starts_with("|--")).skip(1);
    let terms = rows.map_while(|row| row.split('|').nth(2));
    let spaced = terms.map(|term| term.replace('(', " ( ").replace(')', " ) "));
    let bytes: u64 = spaced.map(|term| evaluate(&mut term.split_whitespace())).sum();

    let figure = format!("**{:.1} GiB**", (bytes * 10).div_ceil(1 << 30) as f64 / 10.0);
    assert!(section.contains(&figure), "the terms add up to {figure}");
    assert!(bytes <= 12_800 << 20, "{figure} leaves too little of a 16 GiB server");
    for term in [
        format!("{} KiB × `QUEEN_MAX_CONNECTIONS`", CONNECTION_BYTES >> 10),
        format!("{} KiB × `QUEEN_MAX_CONNECTIONS`", TLS_CONNECTION_BYTES >> 10),
        format!("shards × {} MiB", TLS_LARGE_BUFFERS_BYTES >> 20),
        format!("| Congested links | {} MiB", LINKS_BYTES_MAX >> 20),
        format!("`QUEEN_LOG_GROUPS`) × {} MiB", LINK_BYTES >> 20),
        format!("× {MONITORED_QUEUES_MAX} [monitored queues]"),
    ] {
        assert!(section.contains(&term), "{term} is missing");
    }
    let plain_bytes = default_of("QUEEN_MAX_CONNECTIONS") * CONNECTION_BYTES as u64;
    let tls_bytes = max_connections_with_tls() * (CONNECTION_BYTES + TLS_CONNECTION_BYTES) as u64;
    assert!(plain_bytes < tls_bytes, "the total without TLS is not lower");
}

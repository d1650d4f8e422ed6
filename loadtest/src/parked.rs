//! Parks many idle consumers on a server, one per connection, for memory measurements.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use crate::client::BlockingClient;
use crate::interrupt::Interrupt;
use crate::wire::{self, PopMode};
use crate::{LoadError, control};

const PARK_TIMEOUT: Duration = Duration::from_secs(60);

const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Long-poll timeout, longer than any measurement.
const WAIT_MS: u64 = 300_000;

/// Opens `count` connections, sends the request from `write_request` on each, and waits until
/// `count_parked` reports all of them. Fails after 60 s.
pub fn park(
    address: SocketAddr,
    count: usize,
    interrupt: &Interrupt,
    write_request: impl Fn(usize, &mut Vec<u8>),
    mut count_parked: impl FnMut(&mut [BlockingClient]) -> Result<usize, LoadError>,
) -> Result<Vec<BlockingClient>, LoadError> {
    assert!(count > 0, "count must be positive");
    let mut consumers = Vec::with_capacity(count);
    for index in 0..count {
        interrupt.check()?;
        let mut consumer = BlockingClient::open(address)?;
        write_request(index, &mut consumer.requests);
        consumer.send()?;
        consumers.push(consumer);
    }
    let deadline = Instant::now() + PARK_TIMEOUT;
    loop {
        let parked = count_parked(&mut consumers)?;
        if parked >= count {
            return Ok(consumers);
        }
        if Instant::now() > deadline {
            let text = format!("timed out with {parked} of {count} consumers parked");
            return Err(LoadError::other(text));
        }
        interrupt.wait_until(Instant::now() + POLL_INTERVAL)?;
    }
}

/// Appends a long poll on `inbox` that outlasts the measurement.
pub fn long_poll(inbox: &str, out: &mut Vec<u8>) {
    let mode = PopMode { wait_ms: Some(WAIT_MS), auto_ack: true };
    wire::pop(inbox, mode, out);
}

/// Reads the total number of parked long polls from the broker's metrics.
pub fn parked_pops(address: SocketAddr) -> Result<usize, LoadError> {
    let mut text = Vec::new();
    wire::metrics(&mut text);
    let body = control::request(address, &text)?;
    let body = String::from_utf8_lossy(&body);
    let series = body.lines().filter(|line| line.starts_with("queen_core_parked_long_polls{"));
    let counts = series.filter_map(|line| line.rsplit(' ').next()?.parse::<usize>().ok());
    Ok(counts.sum())
}

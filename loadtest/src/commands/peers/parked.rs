//! Measures each server's memory per idle consumer connection.

use queen_loadtest::LoadError;
use queen_loadtest::client::BlockingClient;
use queen_loadtest::interrupt::Interrupt;
use queen_loadtest::parked::{long_poll, park, parked_pops};
use queen_loadtest::server::Server;

use super::comparison::System;
use super::nats::wire::{self as nats, Frame, Nats};
use super::redis;

/// Returns the RSS growth per consumer after parking `count` of them on a fresh server.
pub(crate) fn bytes_per_consumer(
    server: &Server,
    system: System,
    count: usize,
    interrupt: &Interrupt,
) -> Result<f64, LoadError> {
    let address = server.address;
    let count_parked = |consumers: &mut [BlockingClient]| match system {
        System::Broker(_) => parked_pops(address),
        System::Redis => redis::blocked_clients(address),
        System::Nats | System::JetStream => subscribed(consumers),
    };
    // Query once first, to exclude the one-time cost of the first connection.
    count_parked(&mut [])?;
    let before = server.resident_bytes()?;
    let write_request = |index, out: &mut Vec<u8>| write_request(system, index, out);
    let consumers = park(address, count, interrupt, write_request, count_parked)?;
    let after = server.resident_bytes()?;
    drop(consumers);
    // A few consumers can fit in resident pages, and a ratio needs a nonzero divisor.
    Ok(after.saturating_sub(before).max(1) as f64 / count as f64)
}

/// Appends a long poll, `BLPOP` or subscription on the consumer's own inbox.
fn write_request(system: System, index: usize, out: &mut Vec<u8>) {
    let name = format!("inbox-{index}");
    match system {
        System::Broker(_) => long_poll(&name, out),
        System::Redis => redis::blocking_pop(&name, out),
        System::Nats | System::JetStream => {
            nats::connect(out);
            nats::subscribe(&name, None, 1, out);
            nats::ping(out);
        }
    }
}

/// Waits for the `PONG` that confirms each subscription.
fn subscribed(consumers: &mut [BlockingClient]) -> Result<usize, LoadError> {
    for consumer in &mut *consumers {
        let mut confirmed = false;
        while !confirmed {
            confirmed = consumer.next_response::<Nats, _>(|frame| *frame == Frame::Pong)?;
        }
    }
    Ok(consumers.len())
}

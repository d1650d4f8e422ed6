//! The memory scenarios. Each starts a fresh broker and drives it over TCP.

use std::time::{Duration, Instant};

use queen_loadtest::client::BlockingClient;
use queen_loadtest::parked::{long_poll, park, parked_pops};
use queen_loadtest::report::Goal;
use queen_loadtest::wire::{self, PopMode};
use queen_loadtest::{LoadError, report};

use super::broker::{Broker, Launcher};

const PAYLOAD_BYTES: usize = 256;

const NAME_BYTES: usize = 32;

/// Inboxes used before the first RSS sample, to exclude one-time allocations.
const WARMUP_INBOXES: usize = 1_000;

/// Maximum backlog of one inbox, below the broker's queue limit.
const BACKLOG_MAX: usize = 1_000;

const AUTO_ACK: PopMode = PopMode { wait_ms: None, auto_ack: true };

#[derive(Clone, Debug)]
pub(crate) struct Row {
    pub(crate) label: String,
    pub(crate) goal: Goal,
    pub(crate) measured: f64,
    pub(crate) unit: &'static str,
    pub(crate) note: String,
}

fn inbox(number: usize) -> String {
    let name = format!("inbox-{number:026}");
    assert_eq!(name.len(), NAME_BYTES);
    name
}

fn payload() -> Vec<u8> {
    format!("\"{}\"", "x".repeat(PAYLOAD_BYTES - 2)).into_bytes()
}

/// Pushes one message to each inbox and pops it.
fn use_inboxes(
    client: &mut BlockingClient,
    inboxes: std::ops::Range<usize>,
) -> Result<(), LoadError> {
    let payload = payload();
    let mut popped = 0;
    let first = inboxes.start;
    client.run(
        2 * inboxes.len(),
        |number, out| {
            let name = inbox(first + number / 2);
            match number % 2 {
                0 => wire::push(&name, &payload, out),
                _ => wire::pop(&name, AUTO_ACK, out),
            }
        },
        |body| popped += usize::from(wire::first_id(body).is_some()),
    )?;
    if popped != inboxes.len() {
        return Err(LoadError::other("a pop did not return the pushed message"));
    }
    Ok(())
}

pub(crate) fn idle_inboxes(launcher: &Launcher<'_>, count: usize) -> Result<Row, LoadError> {
    let broker = launcher.broker()?;
    let mut client = BlockingClient::open(broker.server.address)?;
    use_inboxes(&mut client, 0..WARMUP_INBOXES)?;
    let before = broker.stable_rss()?;
    use_inboxes(&mut client, WARMUP_INBOXES..WARMUP_INBOXES + count)?;
    let busy = broker.server.resident_bytes()?;
    let after = broker.stable_rss()?;
    Ok(Row {
        label: format!("RSS per idle inbox ({count} inboxes)"),
        goal: Goal::AtMost(512.0),
        measured: growth_per_item(before, after, count),
        unit: "bytes",
        note: format!("{:.0} immediately after use", growth_per_item(before, busy, count)),
    })
}

fn growth_per_item(before: u64, after: u64, count: usize) -> f64 {
    (after as f64 - before as f64) / count as f64
}

pub(crate) fn parked(launcher: &Launcher<'_>, count: usize) -> Result<Row, LoadError> {
    let broker = launcher.broker()?;
    let mut client = BlockingClient::open(broker.server.address)?;
    use_inboxes(&mut client, 0..WARMUP_INBOXES)?;
    let before = broker.stable_rss()?;
    let address = broker.server.address;
    let wait = |number, out: &mut Vec<u8>| long_poll(&inbox(WARMUP_INBOXES + number), out);
    let waiting = |_: &mut [BlockingClient]| parked_pops(address);
    let consumers = park(address, count, &launcher.interrupt, wait, waiting)?;
    let after = broker.stable_rss()?;
    drop(consumers);
    Ok(Row {
        label: format!("RSS per long poll, including connection and inbox ({count} polls)"),
        goal: Goal::AtMost(6.0),
        measured: growth_per_item(before, after, count) / 1024.0,
        unit: "KiB",
        note: String::new(),
    })
}

/// Measures push and pop throughput over `count` inboxes relative to a single inbox.
pub(crate) fn inbox_scaling(
    launcher: &Launcher<'_>,
    count: usize,
    rounds: u32,
) -> Result<[Row; 2], LoadError> {
    let broker = launcher.broker()?;
    let mut group = ClientGroup::open(&broker)?;
    // A random order defeats CPU prefetching.
    let mut order: Vec<usize> = (0..count).collect();
    shuffle(&mut order);
    let one = vec![0; count];
    group.pass(&order, count)?;
    let mut pushes = Vec::new();
    let mut pops = Vec::new();
    for _ in 0..rounds {
        let single = group.pass(&one, BACKLOG_MAX)?;
        let many = group.pass(&order, count)?;
        pushes.push(single.push.as_secs_f64() / many.push.as_secs_f64());
        pops.push(single.pop.as_secs_f64() / many.pop.as_secs_f64());
    }
    let row = |verb: &str, ratios: Vec<f64>| Row {
        label: format!("{verb} throughput, {count} inboxes relative to 1"),
        goal: Goal::AtLeast(0.9),
        measured: report::median(ratios),
        unit: "x",
        note: format!("{CONNECTIONS} connections; median of {rounds} rounds"),
    };
    Ok([row("push", pushes), row("pop", pops)])
}

/// Each connection has one request in flight.
const CONNECTIONS: usize = 16;

struct ClientGroup {
    clients: Vec<BlockingClient>,
    payload: Vec<u8>,
}

#[derive(Clone, Copy, Debug, Default)]
struct PassTimes {
    push: Duration,
    pop: Duration,
}

impl ClientGroup {
    fn open(broker: &Broker) -> Result<ClientGroup, LoadError> {
        let address = broker.server.address;
        let clients = (0..CONNECTIONS).map(|_| BlockingClient::open(address));
        Ok(ClientGroup { clients: clients.collect::<Result<_, _>>()?, payload: payload() })
    }

    /// Times one push and one pop per entry of `inboxes`, alternating in runs of `chunk_len`.
    fn pass(&mut self, inboxes: &[usize], chunk_len: usize) -> Result<PassTimes, LoadError> {
        let mut pass = PassTimes::default();
        for inboxes in inboxes.chunks(chunk_len) {
            let started = Instant::now();
            let payload = std::mem::take(&mut self.payload);
            self.send_to_each(inboxes, |name, out| wire::push(name, &payload, out))?;
            self.payload = payload;
            pass.push += started.elapsed();
            let started = Instant::now();
            self.send_to_each(inboxes, |name, out| wire::pop(name, AUTO_ACK, out))?;
            pass.pop += started.elapsed();
        }
        Ok(pass)
    }

    fn send_to_each(
        &mut self,
        inboxes: &[usize],
        write: impl Fn(&str, &mut Vec<u8>),
    ) -> Result<(), LoadError> {
        for chunk in inboxes.chunks(CONNECTIONS) {
            for (&number, client) in chunk.iter().zip(&mut self.clients) {
                write(&inbox(number), &mut client.requests);
                client.send()?;
            }
            for (_, client) in chunk.iter().zip(&mut self.clients) {
                client.body(|_| ())?;
            }
        }
        Ok(())
    }
}

/// A Fisher-Yates shuffle with a fixed-seed xorshift generator.
fn shuffle(order: &mut [usize]) {
    let mut state = 0x2545_f491_4f6c_dd1d_u64;
    for at in (1..order.len()).rev() {
        state ^= state << 13;
        state ^= state >> 7;
        state ^= state << 17;
        order.swap(at, (state % (at as u64 + 1)) as usize);
    }
}

const BURST_QUEUES: usize = 64;

/// Fraction of a burst's RSS growth that may remain afterwards.
const RETAINED_MAX: f64 = 0.1;

pub(crate) fn burst_of_messages(
    launcher: &Launcher<'_>,
    mebibytes: usize,
) -> Result<Row, LoadError> {
    let broker = launcher.broker()?;
    let mut client = BlockingClient::open(broker.server.address)?;
    use_inboxes(&mut client, 0..WARMUP_INBOXES)?;
    let before = broker.stable_rss()?;
    let payload = payload();
    let messages = mebibytes * 1024 * 1024 / payload.len();
    client.run(
        messages,
        |number, out| wire::push(&inbox(number % BURST_QUEUES), &payload, out),
        |_| (),
    )?;
    let peak = broker.server.resident_bytes()?;
    client.run(
        messages,
        |number, out| wire::pop(&inbox(number % BURST_QUEUES), AUTO_ACK, out),
        |_| (),
    )?;
    let label = format!("RSS retained after pushing and popping {mebibytes} MiB");
    measure_retained(launcher, &broker, label, before, peak)
}

pub(crate) fn burst_of_connections(
    launcher: &Launcher<'_>,
    count: usize,
) -> Result<Row, LoadError> {
    let broker = launcher.broker()?;
    let mut client = BlockingClient::open(broker.server.address)?;
    use_inboxes(&mut client, 0..WARMUP_INBOXES)?;
    let before = broker.stable_rss()?;
    let payload = payload();
    let mut clients = Vec::with_capacity(count);
    for number in 0..count {
        let mut client = BlockingClient::open(broker.server.address)?;
        let name = inbox(number % WARMUP_INBOXES);
        wire::push(&name, &payload, &mut client.requests);
        wire::pop(&name, AUTO_ACK, &mut client.requests);
        client.send()?;
        client.body(|_| ())?;
        client.body(|_| ())?;
        clients.push(client);
    }
    let peak = broker.server.resident_bytes()?;
    drop(clients);
    let label = format!("RSS retained after closing {count} connections");
    measure_retained(launcher, &broker, label, before, peak)
}

fn measure_retained(
    launcher: &Launcher<'_>,
    broker: &Broker,
    label: String,
    before: u64,
    peak: u64,
) -> Result<Row, LoadError> {
    let started = Instant::now();
    let growth = peak.saturating_sub(before) as f64;
    let fraction = |now: u64| now.saturating_sub(before) as f64 / growth.max(1.0);
    let mut retained = fraction(broker.server.resident_bytes()?);
    while retained > RETAINED_MAX && started.elapsed() < launcher.release_timeout {
        broker.wait_for_next_sample()?;
        retained = fraction(broker.server.resident_bytes()?);
    }
    let seconds = started.elapsed().as_secs_f64();
    let mebibytes = growth / 1024.0 / 1024.0;
    Ok(Row {
        label,
        goal: Goal::AtMost(RETAINED_MAX),
        measured: retained,
        unit: "of peak growth",
        note: format!("peak growth {mebibytes:.0} MiB; sampled after {seconds:.1} s"),
    })
}

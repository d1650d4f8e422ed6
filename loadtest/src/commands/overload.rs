//! The `overload` subcommand: offers one shard several times its capacity, and checks that memory
//! stays flat, that rejections are typed and that latency recovers.
//!
//! Requests are pushes of many tiny messages, which cost the broker far more than the generator. Half
//! go to a queue that evicts, and half to a full queue that rejects them. A request that is due while
//! every connection has a full pipeline is counted as held back.

use std::collections::BTreeMap;
use std::io::{self, ErrorKind, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::time::{Duration, Instant};

use queen_loadtest::client::BlockingClient;
use queen_loadtest::interrupt::Interrupt;
use queen_loadtest::report::Column::{Left, Right};
use queen_loadtest::report::{self, Goal, Table, abbreviate, median};
use queen_loadtest::response::read_response;
use queen_loadtest::server::Server;
use queen_loadtest::{LoadError, Rejected, build, control, wire};
use queen_types::limits::PIPELINE_REQUESTS_MAX;

use super::args::CommonArgs;

const QUEUES: [(&str, &str); 2] = [("evicting", "dropOldest"), ("rejecting", "reject")];
const MESSAGES_PER_PUSH: usize = 100;
const TICK: Duration = Duration::from_millis(1);
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(60);

/// Latency is normal when the median of a probe is within this factor of the idle one.
const NORMAL_FACTOR: f64 = 2.0;
const PROBE_REQUESTS: usize = 21;

#[derive(clap::Args)]
pub(crate) struct Options {
    #[command(flatten)]
    common: CommonArgs,
    /// Length of the overload.
    #[arg(long, default_value_t = 120, value_parser = clap::value_parser!(u64).range(1..))]
    duration_s: u64,
    /// Offered load, as a multiple of the measured capacity.
    #[arg(long, default_value_t = 5)]
    factor: u32,
    /// Connections that carry the load.
    #[arg(long, default_value_t = 128, value_parser = clap::value_parser!(u16).range(2..))]
    connections: u16,
    /// Do not fail on missed goals (for smoke runs).
    #[arg(long)]
    no_verdict: bool,
}

pub(crate) fn run(options: &Options) -> Result<Vec<String>, LoadError> {
    let program = build::broker(options.common.broker.as_deref(), None)?;
    let server = Server::one_shard(&program, "auto", options.common.cpus()?, &[])?;
    let mut generator = Generator::connect(&server, options.connections)?;
    let duration = Duration::from_secs(options.duration_s);

    let started = Instant::now();
    generator.offer(f64::INFINITY, duration / 20)?;
    generator.drain()?;
    let capacity =
        generator.responses.values().sum::<u64>() as f64 / started.elapsed().as_secs_f64();
    generator.responses.clear();
    let before_us = latency_us(&mut BlockingClient::open(server.address)?)?;

    let rate = capacity * f64::from(options.factor);
    let early_mib = generator.offer(rate, duration / 4)?;
    let late_mib = generator.offer(rate, duration * 3 / 4)?;
    let ended = Instant::now();
    generator.drain()?;
    // A connection from before the overload would have reached the idle timeout.
    let mut probe = BlockingClient::open(server.address)?;
    let mut after_us = latency_us(&mut probe)?;
    while after_us > before_us * NORMAL_FACTOR && ended.elapsed() < RECOVERY_TIMEOUT.min(duration) {
        after_us = latency_us(&mut probe)?;
    }
    let recovery_ms = ended.elapsed().as_secs_f64() * 1e3;

    let mut table = Table::new([Left("Measure"), Right("Value")]);
    let mut row = |label: &str, value| table.row([label.to_owned(), value]);
    row("Capacity, requests/s", abbreviate(capacity));
    row("Offered, requests/s", abbreviate(rate));
    let mut held_back = rate;
    for ((status, code), &count) in &generator.responses {
        let per_s = count as f64 / duration.as_secs_f64();
        row(&format!("Responses {status} {code}, per s"), abbreviate(per_s));
        held_back -= per_s;
    }
    row("Held back by backpressure, per s", abbreviate(held_back));
    row(
        "Peak RSS in the first quarter, and later",
        format!("{early_mib:.0} MiB, {late_mib:.0} MiB"),
    );
    row("Median latency before, and after", format!("{before_us:.0} µs, {after_us:.0} µs"));
    row("Time to recover", format!("{recovery_ms:.0} ms"));
    report::print(&table.finish())?;
    let failures = [
        Goal::AtMost(1.1).failure("peak RSS", late_mib / early_mib, "x the first quarter"),
        Goal::AtMost(1_000.0).failure("time to recover", recovery_ms, "ms"),
    ];
    Ok(failures.into_iter().flatten().filter(|_| !options.no_verdict).collect())
}

fn latency_us(client: &mut BlockingClient) -> Result<f64, LoadError> {
    let samples = (0..PROBE_REQUESTS).map(|_| {
        let started = Instant::now();
        client.run(1, |_, out| wire::push(QUEUES[0].0, b"1", out), |_| ())?;
        Ok(started.elapsed().as_secs_f64() * 1e6)
    });
    samples.collect::<Result<_, _>>().map(median)
}

/// Counts by status and error code.
type Responses = BTreeMap<(u16, String), u64>;

struct Generator<'a> {
    server: &'a Server,
    interrupt: Interrupt,
    connections: Vec<Connection>,
    responses: Responses,
}

impl Generator<'_> {
    fn connect(server: &Server, count: u16) -> Result<Generator<'_>, LoadError> {
        for (queue, policy) in QUEUES {
            control::configure(
                server.address,
                queue,
                &format!(r#"{{"maxLength":10000,"policy":"{policy}"}}"#),
            )?;
        }
        let queues = QUEUES.iter().cycle().take(count.into());
        Ok(Generator {
            server,
            interrupt: Interrupt::install()?,
            connections: queues
                .map(|(queue, _)| Connection::open(server.address, queue))
                .collect::<Result<_, _>>()?,
            responses: Responses::new(),
        })
    }

    /// Offers `rate` requests per second, and returns the broker's peak RSS in MiB.
    fn offer(&mut self, rate: f64, duration: Duration) -> Result<f64, LoadError> {
        let started = Instant::now();
        let mut peak_bytes = 0;
        let mut due = 0.0_f64;
        let mut previous = started;
        while previous - started < duration {
            self.interrupt.wait_until(Instant::now() + TICK)?;
            let elapsed = previous.elapsed();
            previous += elapsed;
            due = (due.fract() + rate * elapsed.as_secs_f64() / self.connections.len() as f64)
                .min(PIPELINE_REQUESTS_MAX as f64);
            self.step(due as usize)?;
            peak_bytes = peak_bytes.max(self.server.resident_bytes()?);
        }
        Ok(peak_bytes as f64 / f64::from(1 << 20))
    }

    /// Waits for the response to every request that was sent.
    fn drain(&mut self) -> Result<(), LoadError> {
        let started = Instant::now();
        while self.connections.iter().any(|connection| connection.in_flight > 0) {
            if started.elapsed() > RECOVERY_TIMEOUT {
                return Err(LoadError::other("some requests received no response"));
            }
            self.interrupt.wait_until(Instant::now() + TICK)?;
            self.step(0)?;
        }
        Ok(())
    }

    fn step(&mut self, due_per_connection: usize) -> Result<(), LoadError> {
        for connection in &mut self.connections {
            connection.receive(&mut self.responses)?;
            connection.send(due_per_connection)?;
        }
        Ok(())
    }
}

struct Connection {
    socket: TcpStream,
    request: Vec<u8>,
    input: Vec<u8>,
    output: Vec<u8>,
    in_flight: usize,
}

impl Connection {
    fn open(address: SocketAddr, queue: &str) -> io::Result<Connection> {
        let socket = TcpStream::connect(address)?;
        socket.set_nodelay(true)?;
        socket.set_nonblocking(true)?;
        let mut request = Vec::new();
        wire::push_all(queue, &[&b"1"[..]; MESSAGES_PER_PUSH], &mut request);
        Ok(Connection { socket, request, input: Vec::new(), output: Vec::new(), in_flight: 0 })
    }

    fn send(&mut self, due: usize) -> io::Result<()> {
        let count = due.min(PIPELINE_REQUESTS_MAX - self.in_flight);
        self.in_flight += count;
        self.output.extend(self.request.repeat(count));
        match self.socket.write(&self.output) {
            Ok(count) => {
                self.output.drain(..count);
            }
            Err(error) if error.kind() == ErrorKind::WouldBlock => {}
            Err(error) => return Err(error),
        }
        Ok(())
    }

    /// Fails on a disconnect, and on any rejection other than 429 with an error code.
    fn receive(&mut self, responses: &mut Responses) -> Result<(), LoadError> {
        match self.socket.read_to_end(&mut self.input) {
            Err(error) if error.kind() == ErrorKind::WouldBlock => {}
            _ => return Err(LoadError::Closed),
        }
        let mut consumed = 0;
        while let Some(response) = read_response(&self.input[consumed..])? {
            let code = match (response.status, wire::string_field(&response.body, br#""code":""#)) {
                (201, _) => "accepted",
                (429, Some(code)) => code,
                (status, _) => return Err(Rejected::new(Some(status), &response.body).into()),
            };
            *responses.entry((response.status, code.to_owned())).or_default() += 1;
            consumed += response.length;
            self.in_flight -= 1;
        }
        self.input.drain(..consumed);
        Ok(())
    }
}

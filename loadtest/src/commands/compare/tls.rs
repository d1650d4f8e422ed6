//! `compare --tls`: measures the latency and broker CPU time that TLS adds to a push.

use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use queen_loadtest::client::BlockingClient;
use queen_loadtest::report::Column::{Left, Right};
use queen_loadtest::report::{self, Table, median};
use queen_loadtest::server::{Cpus, Server};
use queen_loadtest::wire::PushTemplate;
use queen_loadtest::{LoadError, wire};

use super::Options;
use crate::commands::temp_dir::TempDir;

const QUEUE: &str = "tls";

struct Case {
    label: &'static str,
    payload_bytes: usize,
    pipeline: usize,
    reconnects: bool,
}

const SMALL: Case = Case { label: "128 bytes", payload_bytes: 128, pipeline: 1, reconnects: false };

const CASES: [Case; 4] = [
    SMALL,
    Case { label: "128 bytes, 64 pipelined", pipeline: 64, ..SMALL },
    Case { label: "64 KiB", payload_bytes: 64 * 1024, ..SMALL },
    Case { label: "128 bytes on a new connection", reconnects: true, ..SMALL },
];

pub(super) fn compare(options: &Options, program: &Path, cpus: Cpus) -> Result<(), LoadError> {
    let dir = TempDir::new("tls")?;
    let arguments = "req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=localhost -out cert -keyout key";
    let openssl =
        Command::new("openssl").args(arguments.split(' ')).current_dir(dir.path()).output();
    if !openssl.is_ok_and(|output| output.status.success()) {
        return Err(LoadError::other("could not create a certificate; install openssl"));
    }
    let path = |name| dir.path().join(name).display().to_string();
    // Busy polling would count as CPU time.
    let settings = [
        ("QUEEN_SPIN_US", "0".to_owned()),
        ("QUEEN_TLS_CERT", path("cert")),
        ("QUEEN_TLS_KEY", path("key")),
    ];
    let plain = Server::one_shard(program, &options.io, cpus, &settings[..1])?;
    let tls = Server::one_shard(program, &options.io, cpus, &settings)?;

    let mut table = Table::new([
        Left("Push of"),
        Right("Plain: time"),
        Right("Plain: CPU"),
        Right("TLS: time"),
        Right("TLS: CPU"),
    ]);
    let duration = options.timing.duration;
    for case in &CASES {
        let mut rounds = Vec::new();
        for _ in 0..options.common.rounds {
            rounds.push(
                [case.measure(&plain, false, duration)?, case.measure(&tls, true, duration)?]
                    .concat(),
            );
        }
        let cell = |column: usize| {
            format!("{:.1} µs", median(rounds.iter().map(|round| round[column]).collect()))
        };
        table.row([case.label.to_owned(), cell(0), cell(1), cell(2), cell(3)]);
    }
    Ok(report::print(&table.finish())?)
}

impl Case {
    /// Returns the elapsed time and the broker's CPU time per push, in microseconds.
    fn measure(
        &self,
        server: &Server,
        uses_tls: bool,
        duration: Duration,
    ) -> Result<[f64; 2], LoadError> {
        let open = if uses_tls { BlockingClient::open_tls } else { BlockingClient::open };
        let mut client = open(server.address)?;
        client.run(
            1,
            |_, out| wire::configure(QUEUE, r#"{"maxLength":100,"policy":"dropOldest"}"#, out),
            |_| (),
        )?;
        let mut push = PushTemplate::new(QUEUE, self.payload_bytes, 1);
        let cpu_before = server.cpu_time()?;
        let started = Instant::now();
        let mut count = 0;
        while count == 0 || started.elapsed() < duration {
            if self.reconnects {
                client = open(server.address)?;
            }
            client.run(self.pipeline, |_, out| out.extend_from_slice(push.stamped(0)), |_| ())?;
            count += self.pipeline;
        }
        Ok([started.elapsed(), server.cpu_time()? - cpu_before]
            .map(|time| time.as_secs_f64() * 1e6 / count as f64))
    }
}

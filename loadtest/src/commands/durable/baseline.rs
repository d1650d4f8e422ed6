//! Baselines measured directly on PostgreSQL: `pgbench` scripts and bulk inserts.

use std::fs;
use std::time::{Duration, Instant};

use queen_loadtest::LoadError;
use queen_loadtest::report::median;

use super::environment::{Database, db_error};

/// The table has no key or index, so inserts are as cheap as possible.
const RESET_TABLE: &str =
    "CREATE TABLE IF NOT EXISTS public.anchor (payload bytea); TRUNCATE public.anchor";

/// Rows per bulk insert.
pub(crate) const ROWS: usize = 100;

/// Minimum `pgbench` duration, which includes connection setup.
const SECONDS_MIN: f64 = 2.0;

#[derive(Clone, Copy, Debug)]
pub(crate) struct PgbenchResult {
    /// Transactions per second.
    pub(crate) tps: f64,
    pub(crate) mean_ms: f64,
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct Script<'a> {
    /// SQL that runs once before the measurement.
    pub(crate) setup: &'a str,
    /// The `pgbench` script that each client repeats.
    pub(crate) transaction: &'a str,
}

fn insert_row(payload_bytes: usize) -> String {
    let payload = "x".repeat(payload_bytes);
    format!("INSERT INTO public.anchor VALUES ('{payload}');\n")
}

/// Measures single-row inserts from `clients` sessions in a closed loop.
pub(crate) fn single(
    database: &Database,
    clients: usize,
    payload_bytes: usize,
    duration: Duration,
) -> Result<PgbenchResult, LoadError> {
    let script = Script { setup: RESET_TABLE, transaction: &insert_row(payload_bytes) };
    closed_loop(database, script, clients, duration)
}

/// Measures `script` with `clients` sessions in a closed loop.
pub(crate) fn closed_loop(
    database: &Database,
    script: Script<'_>,
    clients: usize,
    duration: Duration,
) -> Result<PgbenchResult, LoadError> {
    let text = pgbench(database, clients, script, duration, &[])?;
    let value = |prefix: &str| {
        let line = text.lines().find_map(|line| line.trim().strip_prefix(prefix));
        let word = line.and_then(|line| line.split_whitespace().next());
        let value = word.and_then(|word| word.parse::<f64>().ok());
        value.ok_or_else(|| LoadError::other(format!("no {prefix:?} in pgbench output:\n{text}")))
    };
    Ok(PgbenchResult { tps: value("tps = ")?, mean_ms: value("latency average = ")? })
}

/// Returns the median latency in microseconds of single-row inserts from one session at
/// `rate_per_s`, excluding schedule lag.
pub(crate) fn paced(
    database: &Database,
    payload_bytes: usize,
    duration: Duration,
    rate_per_s: f64,
) -> Result<f64, LoadError> {
    let prefix = database.dir().join("paced");
    let flags = [
        format!("--rate={rate_per_s}"),
        "--log".to_owned(),
        format!("--log-prefix={}", prefix.display()),
    ];
    let script = Script { setup: RESET_TABLE, transaction: &insert_row(payload_bytes) };
    pgbench(database, 1, script, duration, &flags)?;
    let mut times_us = Vec::new();
    for entry in fs::read_dir(database.dir())? {
        let path = entry?.path();
        let name = path.file_name().unwrap_or_default().to_string_lossy();
        if !name.starts_with("paced.") {
            continue;
        }
        // Columns: client, transaction, latency, script, seconds, microseconds, schedule lag.
        for line in fs::read_to_string(&path)?.lines() {
            let columns: Vec<f64> = line.split(' ').filter_map(|word| word.parse().ok()).collect();
            if let [_, _, time_us, _, _, _, lag_us] = columns[..] {
                times_us.push(time_us - lag_us);
            }
        }
        fs::remove_file(path)?;
    }
    if times_us.is_empty() {
        return Err(LoadError::other("pgbench logged no transaction"));
    }
    Ok(median(times_us))
}

/// Runs `pgbench` and returns its stdout.
fn pgbench(
    database: &Database,
    clients: usize,
    script: Script<'_>,
    duration: Duration,
    flags: &[String],
) -> Result<String, LoadError> {
    database.session()?.batch_execute(script.setup).map_err(db_error)?;
    let path = database.dir().join("script.sql");
    fs::write(&path, script.transaction)?;
    let threads = clients.min(std::thread::available_parallelism()?.get());
    let seconds = duration.as_secs_f64().ceil().max(SECONDS_MIN);
    let output = database
        .pgbench()
        .arg(format!("--file={}", path.display()))
        .arg(format!("--client={clients}"))
        .arg(format!("--jobs={threads}"))
        .arg(format!("--time={seconds:.0}"))
        .args(flags)
        .output()?;
    database.checkpoint()?;
    if !output.status.success() {
        let stderr = String::from_utf8_lossy(&output.stderr);
        return Err(LoadError::other(format!("pgbench: {stderr}")));
    }
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

/// Returns the rows per second that one session inserts in arrays of [`ROWS`].
pub(crate) fn bulk(
    database: &Database,
    payload_bytes: usize,
    duration: Duration,
) -> Result<f64, LoadError> {
    let mut session = database.session()?;
    session.batch_execute(RESET_TABLE).map_err(db_error)?;
    let insert = session
        .prepare("INSERT INTO public.anchor SELECT unnest($1::bytea[])")
        .map_err(db_error)?;
    let payload = vec![b'x'; payload_bytes];
    let rows: Vec<&[u8]> = vec![&payload; ROWS];
    let started = Instant::now();
    let mut inserted = 0;
    while started.elapsed() < duration {
        inserted += session.execute(&insert, &[&rows]).map_err(db_error)?;
    }
    let rows_per_s = inserted as f64 / started.elapsed().as_secs_f64();
    database.checkpoint()?;
    Ok(rows_per_s)
}

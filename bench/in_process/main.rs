//! Checks the performance goals that need no sockets: `cargo bench --bench in_process`. Exits with
//! status 1 if a goal is missed.
//!
//! `--list` prints the operation names, and `--repeat NAME COUNT` runs one of them untimed.
//! `bench/instructions.sh` uses these to count instructions. `--frames` counts cross-core traffic.

#[path = "../common/harness.rs"]
mod harness;
#[path = "../common/heads.rs"]
mod heads;
mod many_cores;
mod operations;
mod round_trip;

use std::env;
use std::io::{self, Write};
use std::process::ExitCode;
use std::time::Instant;

use heads::HEADS;
use many_cores::{ManyCores, PAIRS, SHARD_COUNTS};
use operations::{Work, all, one_of_many_partitions, parse_httparse, parse_queen};

/// The same allocator as the broker.
#[global_allocator]
static ALLOCATOR: tikv_jemallocator::Jemalloc = tikv_jemallocator::Jemalloc;

/// Measurements per ratio; the median is reported.
const ROUNDS: usize = 11;

#[derive(Clone, Copy)]
struct Iterations {
    round_trips: usize,
    pops: u32,
    heads: u32,
}

const FULL: Iterations = Iterations { round_trips: 200_000, pops: 20_000, heads: 200_000 };

const SMOKE: Iterations = Iterations { round_trips: 100, pops: 10, heads: 10 };

struct Row {
    name: String,
    goal: String,
    measured: String,
    is_met: bool,
}

fn main() -> ExitCode {
    let arguments: Vec<String> = env::args().skip(1).collect();
    let arguments: Vec<&str> = arguments.iter().map(String::as_str).collect();
    let outcome = match arguments[..] {
        ["--frames", ..] => count_frames(),
        ["--list", ..] => list(),
        ["--repeat", name, count] => repeat(name, count),
        // `cargo bench` passes this flag. Under `cargo test`, only do a smoke run.
        _ if arguments.contains(&"--bench") => check_goals(FULL, true),
        _ => check_goals(SMOKE, false),
    };
    match outcome {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::FAILURE,
        Err(error) => {
            eprintln!("in_process: {error}");
            ExitCode::FAILURE
        }
    }
}

fn list() -> io::Result<bool> {
    for operation in all() {
        writeln!(io::stdout(), "{}", operation.name)?;
    }
    Ok(true)
}

fn count_frames() -> io::Result<bool> {
    let mut out = io::stdout().lock();
    writeln!(out, "| Shards | Frames per round trip | Wake-ups |\n|--:|--:|--:|")?;
    for shards in SHARD_COUNTS {
        let mut cores = ManyCores::new(shards);
        let before = (cores.frames(), cores.wakeups);
        (0..PAIRS).for_each(|_| cores.round_trip());
        let [frames, wakeups] = [cores.frames() - before.0, cores.wakeups - before.1]
            .map(|total| total as f64 / PAIRS as f64);
        writeln!(out, "| {shards} | {frames:.1} | {wakeups:.1} |")?;
    }
    Ok(true)
}

fn repeat(name: &str, count: &str) -> io::Result<bool> {
    let operation = all().into_iter().find(|operation| operation.name == name);
    let operation = operation.ok_or_else(|| io::Error::other("unknown operation; see --list"))?;
    let count: u32 = count.parse().map_err(io::Error::other)?;
    let mut work = (operation.prepare)();
    for _ in 0..count {
        work();
    }
    Ok(true)
}

/// Prints a table of all goals. Returns `false` if `enforce` is set and a goal is missed.
fn check_goals(iterations: Iterations, enforce: bool) -> io::Result<bool> {
    let mut rows = Vec::new();
    match round_trip::round_trip_ns(iterations.round_trips) {
        Some((p50, p99)) => rows.push(Row {
            name: "request and reply between cores, p50".to_owned(),
            goal: "at most 2 us".to_owned(),
            measured: format!("{:.2} us (p99 {:.2})", p50 / 1e3, p99 / 1e3),
            is_met: p50 <= 2_000.0,
        }),
        None => writeln!(
            io::stdout(),
            "NOTE: skipping the inter-core round trip, which needs two CPUs"
        )?,
    }
    let any = one_of_many_partitions(false);
    let named = one_of_many_partitions(true);
    let slower = ratio(any, named, iterations.pops);
    rows.push(Row {
        name: "10,000 partitions: time of any-partition pop / named pop".to_owned(),
        goal: "at most 1.2".to_owned(),
        measured: format!("{slower:.2}"),
        is_met: slower <= 1.2,
    });
    for (client, head) in HEADS {
        let faster = ratio(parse_httparse(head), parse_queen(head), iterations.heads);
        rows.push(Row {
            name: format!("head of {client}, speed relative to httparse"),
            goal: "at least 1.0".to_owned(),
            measured: format!("{faster:.2}"),
            is_met: faster >= 1.0,
        });
    }
    let mut out = io::stdout().lock();
    writeln!(out, "| Benchmark | Goal | Measured | |\n|---|--:|--:|---|")?;
    for row in &rows {
        let verdict = if row.is_met { "met" } else { "MISSED" };
        let status = if enforce { verdict } else { "not checked" };
        let Row { name, goal, measured, .. } = row;
        writeln!(out, "| {name} | {goal} | {measured} | {status} |")?;
    }
    Ok(!enforce || rows.iter().all(|row| row.is_met))
}

/// Returns the median of time(`first`) / time(`second`) over interleaved rounds.
fn ratio(mut first: Work, mut second: Work, count: u32) -> f64 {
    let time = |work: &mut Work| {
        let started = Instant::now();
        for _ in 0..count {
            work();
        }
        started.elapsed().as_secs_f64()
    };
    let mut ratios: Vec<f64> = (0..ROUNDS).map(|_| time(&mut first) / time(&mut second)).collect();
    ratios.sort_unstable_by(f64::total_cmp);
    ratios[ROUNDS / 2]
}

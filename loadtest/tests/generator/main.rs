//! Tests the load generator against a fake broker with scripted faults.

mod fake_broker;

use std::process::Command;
use std::time::Duration;

use fake_broker::FaultPlan;
use queen_loadtest::load::Load;
use queen_loadtest::pin;
use queen_loadtest::report::Report;
use queen_loadtest::scenario::{self, AckMode, BaselineKind, CycleAck, InboxOptions};
use queen_loadtest::schedule::RunLength;
use queen_loadtest::server::{Cpus, Server};

fn load(faults: FaultPlan, rate_per_s: f64, operations: u64) -> Load {
    Load {
        queues: 2,
        rate_per_s,
        run_length: RunLength::Operations(operations),
        drain: Duration::from_secs(20),
        spin: false,
        ..Load::closed_loop(fake_broker::start(faults), 4, 256)
    }
}

fn slower_than(report: &Report, min: Duration) -> u64 {
    let min_ns = u64::try_from(min.as_nanos()).unwrap();
    report.latency.count_between(min_ns, report.latency.high())
}

#[test]
fn open_loop_avoids_coordinated_omission() {
    let stall = Duration::from_millis(400);
    let faults = FaultPlan { stall: Some((100, stall)), ..FaultPlan::default() };
    let report = scenario::baseline(&load(faults, 500.0, 500), BaselineKind::Push).unwrap();
    assert_eq!((report.finished, report.timed_out), (500, 0));
    assert!(report.latency.max() >= 390_000_000, "{}", report.latency.max());
    // 150 operations are due in the first 300 ms of the stall. A closed loop would record only
    // four.
    let delayed = slower_than(&report, Duration::from_millis(100));
    assert!(delayed >= 145, "only {delayed} operations were delayed");
    let mut closed = load(faults, 0.0, 500);
    closed.connections = 1;
    let report = scenario::baseline(&closed, BaselineKind::Push).unwrap();
    assert_eq!(report.finished, 500);
    assert!(slower_than(&report, stall) >= 1);
}

#[test]
fn open_loop_maintains_rate() {
    let mut load = load(FaultPlan::default(), 1_000.0, 0);
    load.warmup = Duration::from_millis(100);
    load.run_length = RunLength::Time(Duration::from_millis(500));
    for spin in [false, true] {
        load.spin = spin;
        let report = scenario::baseline(&load, BaselineKind::Push).unwrap();
        assert_eq!((report.finished, report.latency.len()), (500, 500));
        assert!(report.elapsed >= Duration::from_millis(499), "{:?}", report.elapsed);
        assert_eq!(report.idle.is_some(), spin);
    }
}

#[test]
fn closed_loop_counts_operations_and_responses() {
    let report =
        scenario::baseline(&load(FaultPlan::default(), 0.0, 300), BaselineKind::Cycle).unwrap();
    assert_eq!((report.finished, report.responses, report.latency.len()), (300, 900, 300));
    assert!(report.is_success());
}

#[test]
fn timeouts_are_included_in_latency() {
    let faults = FaultPlan { silent_from: Some(51), ..FaultPlan::default() };
    let mut load = load(faults, 1_000.0, 100);
    load.drain = Duration::from_secs(5);
    let report = scenario::baseline(&load, BaselineKind::Push).unwrap();
    assert_eq!((report.finished, report.timed_out, report.latency.len()), (50, 50, 100));
    assert!(slower_than(&report, load.drain) >= 50);
    assert!(!report.is_success());
}

#[test]
fn rejections_are_counted_without_aborting() {
    let faults = FaultPlan { reject_every: Some(10), ..FaultPlan::default() };
    let report = scenario::baseline(&load(faults, 0.0, 200), BaselineKind::Push).unwrap();
    assert_eq!(report.rejected.get(&Some(429)), Some(&20));
    assert_eq!((report.finished, report.latency.len()), (180, 180));
    let error = report.ensure_success().unwrap_err().to_string();
    let expected = "0 operations timed out, 20 rejected: the server responded 429: ";
    assert!(error.starts_with(expected), "{error}");
    assert!(error.contains("queue_full"), "{error}");
}

#[test]
fn pop_prefills_one_queue() {
    let load_with =
        |queues, run_length| Load { queues, run_length, ..load(FaultPlan::default(), 0.0, 0) };
    let error = |load| {
        let report = scenario::pop(&load, 1, AckMode::AutoAck);
        report.unwrap_err().to_string()
    };
    let spread = load_with(2, RunLength::Operations(30));
    assert_eq!(error(spread), "this scenario requires --queues 1");
    let timed = load_with(1, RunLength::Time(Duration::ZERO));
    assert_eq!(error(timed), "this scenario requires --requests");
    for ack_mode in [AckMode::AutoAck, AckMode::Pipelined] {
        let report = scenario::pop(&load_with(1, RunLength::Operations(130)), 1, ack_mode).unwrap();
        assert!(report.is_success(), "{ack_mode:?}: {report:?}");
        assert_eq!(report.finished, 130, "{ack_mode:?}");
    }
}

#[test]
fn scenarios_complete_all_operations() {
    for (rate_per_s, depth) in [(0.0, 1), (0.0, 3), (2_000.0, 1), (2_000.0, 3)] {
        let mut load = load(FaultPlan::default(), rate_per_s, 100);
        load.depth = depth;
        let inbox = InboxOptions { responders: 3, requests_per_inbox: 2, pipelined: false };
        let pipelined = InboxOptions { pipelined: true, ..inbox };
        for (name, report) in [
            ("push", scenario::push(&load, 1)),
            ("cycle", scenario::cycle(&load, CycleAck::Ack)),
            ("cycle with autoAck", scenario::cycle(&load, CycleAck::AutoAck)),
            ("delivery", scenario::delivery(&load, 3)),
            ("inboxes", scenario::inboxes(&load, inbox)),
            ("pipelined", scenario::inboxes(&load, pipelined)),
        ] {
            let report = report.unwrap();
            assert!(report.is_success(), "{name}: {report:?}");
            assert_eq!((report.finished, report.latency.len()), (100, 100), "{name}");
        }
    }
}

/// Skips io_uring, with a notice, if the kernel does not allow it.
#[test]
fn null_responder_serves_on_both_drivers() {
    let mut command = Command::new(env!("CARGO_BIN_EXE_queen-loadtest"));
    command.arg("null-responder");
    let cpus = pin::usable_cpus();
    let cpus = Cpus { server: cpus[0], load: cpus[cpus.len() - 1] };
    for io in ["epoll", "uring"] {
        let server = match Server::start(&mut command, io, cpus) {
            Ok(server) => server,
            Err(error) if io == "uring" => {
                eprintln!("skipping io_uring: {error}");
                continue;
            }
            Err(error) => panic!("{error}"),
        };
        let load = Load { address: server.address, ..load(FaultPlan::default(), 0.0, 300) };
        server.suspend().unwrap();
        server.resume().unwrap();
        let report = scenario::baseline(&load, BaselineKind::Cycle).unwrap();
        assert_eq!((report.finished, report.responses), (300, 900), "{io}");
        assert!(report.is_success(), "{io}: {report:?}");
    }
}

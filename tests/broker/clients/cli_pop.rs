//! `queen pop` behind readers that are slow or exit early, and during outages.

use std::collections::BTreeSet;
use std::io::{BufRead, BufReader, Read};
use std::process::Child;
use std::time::Duration;

use rustix::io::ioctl_fionread;
use rustix::process::Signal;
use serde_json::{Value, json};

use super::cli::{Shell, on_database, read_line};
use crate::support::data_dir::signal;
use crate::support::poll::sleep;
use crate::support::{BrokerBuilder, Database, eventually};

/// One queue of each class.
const QUEUES: [&str; 2] = ["d", "e -e"];

fn lines(numbers: std::ops::Range<u32>) -> String {
    numbers.map(|number| format!("{number}\n")).collect()
}

fn unread_bytes(pop: &Child) -> u64 {
    ioctl_fionread(pop.stdout.as_ref().unwrap()).unwrap()
}

fn wait_for_output(pop: &Child) {
    eventually("the pipe has a line", || unread_bytes(pop) > 0);
}

#[test]
fn unread_lines_stay_in_the_queue() {
    let database = Database::create();
    let broker = on_database(&database).start();
    let shell = Shell::at(&broker);
    for queue in QUEUES {
        for (read, is_signalled) in [(0, false), (3, false), (500, false), (4, true)] {
            shell.run(&[(&format!("push {queue} < {}", lines(0..1_000)), 0, "")]);
            let mut pop = shell.spawn(&format!("pop {queue} -n 1000"));
            let taken = String::from_iter((0..read).map(|_| read_line(&mut pop.stdout) + "\n"));
            assert_eq!(taken, lines(0..read));
            wait_for_output(&pop);
            // A line that is read in part is not read.
            pop.stdout.as_mut().unwrap().read_exact(&mut [0]).unwrap();
            if is_signalled {
                signal(pop.id(), Signal::TERM);
            } else {
                drop(pop.stdout.take());
            }
            assert_eq!(pop.wait().unwrap().success(), !is_signalled);
            let rest = shell.run(&[(&format!("pop {queue} -n 1000"), 0, "")]);
            assert!(rest == lines(read..1_000), "{queue}, {read}: {} left", rest.lines().count());
        }
    }
}

/// The reader takes the whole content of the pipe each time, as `head` does.
#[test]
fn buffering_reader_takes_only_the_lines_that_it_needs() {
    let database = Database::create();
    let broker = on_database(&database).start();
    let shell = Shell::at(&broker);
    for queue in QUEUES {
        shell.run(&[(&format!("push {queue} < {}", lines(0..2_000)), 0, "")]);
        let mut pop = shell.spawn(&format!("pop {queue} -n 2000"));
        let reader = BufReader::new(pop.stdout.take().unwrap());
        let taken = String::from_iter(reader.lines().take(600).map(|line| line.unwrap() + "\n"));
        assert_eq!(taken, lines(0..600));
        assert!(pop.wait().unwrap().success());
        let rest = shell.run(&[(&format!("pop {queue} -n 2000"), 0, "")]);
        assert!(rest == lines(600..2_000), "{queue}: {} left", rest.lines().count());
    }
}

#[test]
fn signal_does_not_cut_a_long_line() {
    let broker = BrokerBuilder::any().start();
    let shell = Shell::at(&broker);
    let payload = json!("x".repeat(500_000));
    let push = json!({"queue": "q", "messages": [{"payload": payload}, {"payload": 1}]});
    broker.plain_client().post("/api/v1/ephemeral/push", &push).expect(201);
    let pop = shell.spawn("pop q -e -n 2");
    wait_for_output(&pop);
    signal(pop.id(), Signal::TERM);
    let output = pop.wait_with_output().unwrap().stdout;
    assert!(output == format!("{payload}\n").as_bytes(), "{} bytes", output.len());
    assert_eq!(shell.run(&[("pop q -e -n 2", 0, "")]), "1\n");
}

#[test]
fn released_lines_do_not_become_dead_letters() {
    let database = Database::create();
    let broker = on_database(&database).start();
    let shell = Shell::at(&broker);
    let push = format!("push q < {}", lines(100..200));
    shell.run(&[("queue configure q maxDeliveries=1", 0, ""), (&push, 0, "")]);
    let mut pop = shell.spawn("pop q -n 100");
    // Stops within a batch, because the first message of one has always used a delivery.
    let last_read = (100..200).find(|&number| {
        wait_for_output(&pop);
        let depth = broker.plain_client().get("/api/v1/resources/queues/q/depth").expect(200);
        let count = |field: &str| u32::try_from(depth[field].as_u64().unwrap()).unwrap();
        let batch_end = 200 - (count("pending") - count("processing"));
        let has_more = number + 1 < batch_end;
        read_line(&mut pop.stdout);
        has_more
    });
    drop(pop.stdout.take());
    assert!(pop.wait().unwrap().success());
    assert_eq!(shell.run(&[("pop q -n 100", 0, "")]), lines(last_read.unwrap() + 1..200));
}

#[test]
fn slow_reader_gets_one_message_at_a_time() {
    let database = Database::create();
    let broker = on_database(&database).start();
    let shell = Shell::at(&broker);
    for queue in QUEUES {
        shell.run(&[(&format!("push {queue} < {}", lines(0..9)), 0, "")]);
        let mut pop = shell.spawn(&format!("pop {queue} -n 4"));
        for number in 0..4 {
            wait_for_output(&pop);
            sleep(Duration::from_millis(150));
            assert_eq!(unread_bytes(&pop), 2, "{queue}");
            assert_eq!(read_line(&mut pop.stdout), number.to_string());
        }
        assert!(pop.wait().unwrap().success());
        assert_eq!(shell.run(&[(&format!("pop {queue} -n 9"), 0, "")]), lines(4..9));
    }
}

#[test]
fn lease_is_extended_for_a_stalled_reader() {
    let database = Database::create();
    let broker = on_database(&database).start();
    let shell = Shell::at(&broker);
    shell.run(&[("queue configure q leaseTime=15", 0, ""), ("push q 1", 0, "")]);
    let mut pop = shell.spawn("pop q");
    wait_for_output(&pop);
    let original_end = jiff::Timestamp::now() + Duration::from_secs(15);
    eventually("the lease is extended", || {
        let group = shell.run(&[("group show q --json", 0, "")]);
        let group: Value = serde_json::from_str(&group).unwrap();
        let end = group["blocking"]["leasedUntil"].as_str();
        end.is_some_and(|end| end.parse::<jiff::Timestamp>().unwrap() > original_end)
    });
    assert_eq!(read_line(&mut pop.stdout), "1");
    assert!(pop.wait().unwrap().success());
    shell.run(&[("pop q", 3, "no messages")]);
}

#[test]
fn one_request_covers_many_partitions() {
    let database = Database::create();
    let broker = on_database(&database).start();
    let shell = Shell::at(&broker);
    let item = |number| json!({"queue": "q", "partition": format!("p{number}"), "payload": number});
    let items = Vec::from_iter((0..300).map(item));
    broker.plain_client().post("/api/v1/push", &json!({"items": items})).expect(201);
    let output = shell.run(&[("pop q -n 300 --json", 0, "")]);
    let count_distinct = |field: &str| {
        let value = |line| serde_json::from_str::<Value>(line).unwrap()[field].to_string();
        BTreeSet::from_iter(output.lines().map(value)).len()
    };
    assert_eq!(count_distinct("data"), 300);
    assert!(count_distinct("leaseId") < 150, "{} pops", count_distinct("leaseId"));
    shell.run(&[("pop q", 3, "no messages")]);
}

#[test]
fn waiting_pop_outlasts_429() {
    let database = Database::create();
    let broker = on_database(&database).start();
    let shell = Shell::at(&broker);
    shell.run(&[("push q 1", 0, ""), ("pause pops -y", 0, "")]);
    shell.run(&[("pop q", 5, "503"), ("pop q -w 100ms", 5, "")]);
    let mut pop = shell.spawn("pop q -w 5m");
    let warning = read_line(&mut pop.stderr);
    assert!(warning.contains("429") && warning.contains("retrying"), "{warning}");
    shell.run(&[("resume", 0, "")]);
    assert_eq!(read_line(&mut pop.stdout), "1");
    assert!(pop.wait().unwrap().success());
}

#[test]
fn ack_and_waiting_pop_outlast_a_restart() {
    let database = Database::create();
    let broker = on_database(&database).start();
    let shell = Shell::at(&broker);
    shell.run(&[("push q 1", 0, "")]);
    let mut pop = shell.spawn("pop q -n 2 -w 5m");
    wait_for_output(&pop);
    broker.terminate();
    assert_eq!(read_line(&mut pop.stdout), "1");
    let warning = read_line(&mut pop.stderr);
    assert!(warning.contains("retrying"), "{warning}");
    shell.run(&[("pop q -w 5m", 5, "check QUEEN_URL")]);
    let broker = broker.restart();
    Shell::at(&broker).run(&[("push q 2", 0, "")]);
    assert_eq!(read_line(&mut pop.stdout), "2");
    assert!(pop.wait().unwrap().success());
}

//! What client commands leave behind when they are killed, or when their reader exits.

use std::fs;
use std::io::{Read, Write};
use std::os::unix::process::ExitStatusExt;
use std::process::{Command, Stdio};

use rustix::process::Signal;
use serde_json::Value;

use super::cli::{Shell, on_database, read_line};
use crate::support::data_dir::{DataDir, signal};
use crate::support::{BrokerBuilder, Database, eventually};

/// Lines that are each larger than a pipe's buffer, so that `pop` blocks until they are read.
fn large_lines(count: usize) -> Vec<String> {
    Vec::from_iter((0..count).map(|number| format!("\"{number}{}\"\n", "x".repeat(100_000))))
}

#[test]
fn pop_acknowledges_only_what_it_wrote() {
    let database = Database::create();
    let broker = on_database(&database).start();
    let shell = Shell::at(&broker);
    let lines = large_lines(6);
    for queue in ["d", "e -e"] {
        for is_signalled in [false, true] {
            shell.run(&[(&format!("push {queue} < {}", lines.concat()), 0, "")]);
            let mut pop = shell.spawn(&format!("pop {queue} -n 1000"));
            // Stops within the third message, whose batch has also the second.
            let mut start = vec![0; lines[0].len() * 2 + 1];
            pop.stdout.as_mut().unwrap().read_exact(&mut start).unwrap();
            if is_signalled {
                signal(pop.id(), Signal::TERM);
                assert_eq!(pop.wait().unwrap().signal(), Some(Signal::TERM.as_raw()));
            } else {
                drop(pop.stdout.take());
                assert!(pop.wait().unwrap().success());
            }
            let rest = shell.run(&[(&format!("pop {queue} -n 1000"), 0, "")]);
            assert!(rest == lines[2..].concat(), "{queue}: {} lines", rest.lines().count());
        }
    }
}

#[test]
fn interrupted_push_prints_its_count() {
    let broker = BrokerBuilder::any().start();
    let mut push = Command::new(env!("CARGO_BIN_EXE_queen"))
        .args(["push", "q", "-e", "--json"])
        .envs(Shell::at(&broker).0)
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    let mut input = push.stdin.take().unwrap();
    input.write_all(b"1\n2\n").unwrap();
    eventually("the lines are pushed", || {
        broker.queue_named("q").row().is_some_and(|row| row["depth"] == 2)
    });
    signal(push.id(), Signal::TERM);
    assert_eq!(read_line(&mut push.stdout), r#"{"pushed":2}"#);
    assert!(!push.wait().unwrap().success());
}

#[test]
fn queues_of_a_killed_bench_have_an_expiry() {
    let broker = BrokerBuilder::any().start();
    let mut bench = Shell::at(&broker).spawn("bench push-pop -e -d 1h -c 1 --queues 1 --batch 1");
    let first_queue = || -> Value {
        broker.plain_client().get("/api/v1/ephemeral/queues").json()["queues"][0].clone()
    };
    eventually("the queue is in use", || first_queue()["groups"] == 1);
    bench.kill().unwrap();
    bench.wait().unwrap();
    assert_eq!(first_queue()["options"]["queueExpiresMs"], 60_000);
}

#[test]
fn backup_and_restore_can_be_repeated_after_a_kill() {
    let source = Database::create();
    let target = Database::create();
    let connect = |url: &str| postgres::Client::connect(url, postgres::NoTls).unwrap();
    let mut source_session = connect(&source.url());
    let mut target_session = connect(&target.url());
    let wait_for_lock = |session: &mut postgres::Client| {
        eventually("the command waits for a lock", || {
            let query = "SELECT FROM pg_locks WHERE NOT granted \
                         AND pg_backend_pid() = ANY (pg_blocking_pids(pid))";
            !session.query(query, &[]).unwrap().is_empty()
        });
    };
    let schema = "CREATE SCHEMA queen; CREATE TABLE queen.t AS SELECT 1 AS id";
    source_session.batch_execute(schema).unwrap();
    let directory = DataDir::empty();
    let file = directory.root().join("dump").display().to_string();

    let shell = Shell(vec![("DATABASE_URL", source.url())]);
    let backup = format!("backup {file}");
    source_session.batch_execute("BEGIN; LOCK queen.t").unwrap();
    let mut killed = shell.spawn(&backup);
    wait_for_lock(&mut source_session);
    shell.run(&[(&backup, 1, "another backup")]);
    killed.kill().unwrap();
    killed.wait().unwrap();
    source_session.batch_execute("ROLLBACK").unwrap();
    shell.run(&[(&backup, 0, "")]);
    assert_eq!(fs::read_dir(directory.root()).unwrap().count(), 1);

    let shell = Shell(vec![("DATABASE_URL", target.url())]);
    let restore = format!("restore {file}");
    target_session.batch_execute("BEGIN; CREATE SCHEMA queen").unwrap();
    let mut killed = shell.spawn(&restore);
    wait_for_lock(&mut target_session);
    killed.kill().unwrap();
    killed.wait().unwrap();
    target_session.batch_execute("ROLLBACK").unwrap();
    // This fails if the killed restore had sent its commit. The data is restored once either way.
    shell.spawn(&restore).wait().unwrap();
    let id: i32 = target_session.query_one("SELECT id FROM queen.t", &[]).unwrap().get(0);
    assert_eq!(id, 1);
}

//! Runs every wrk and k6 script at its tiny size through `loadtest/run.sh`, and tests the
//! launcher's error handling and cleanup.

use std::collections::BTreeSet;
use std::fs;
use std::io::{BufRead, BufReader, Read};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Output, Stdio};
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process};

use queen_test_support::eventually_within;

/// A tiny run takes a few seconds, but may first have to install wrk or k6.
const TIMEOUT_S: &str = "200";

/// Matches inherited environment variables that would change the broker's behaviour.
fn is_setting(name: &str) -> bool {
    name.starts_with("QUEEN_") || name.starts_with("POP_")
}

fn repo_root() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR"))
}

fn launcher() -> PathBuf {
    repo_root().join("loadtest/run.sh")
}

/// Runs the launcher under `timeout`, from outside the repository.
fn launcher_command(arguments: &[&str]) -> Command {
    let mut command = Command::new("timeout");
    command
        .args(["--kill-after=60", TIMEOUT_S, "bash"])
        .arg(launcher())
        .args(arguments)
        .current_dir(std::env::temp_dir())
        .stdin(Stdio::null());
    for (name, _) in std::env::vars().filter(|(name, _)| is_setting(name)) {
        command.env_remove(name);
    }
    command
}

fn scenario(tool: &str, name: &str, extra_args: &[&str]) -> Command {
    let mut command = launcher_command(&[tool, name, "--broker", env!("CARGO_BIN_EXE_queen")]);
    command.args(extra_args);
    command
}

fn text(output: &Output) -> (String, String) {
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    (text(&output.stdout), text(&output.stderr))
}

/// Asserts the exit status and returns stdout and stderr.
#[track_caller]
fn run(command: &mut Command, status: i32) -> (String, String) {
    let output = command.output().expect("spawn timeout");
    let (stdout, stderr) = text(&output);
    assert_eq!(output.status.code(), Some(status), "{command:?}:\n{stdout}{stderr}");
    (stdout, stderr)
}

fn scenarios(tool: &str, extension: &str) -> BTreeSet<String> {
    let dir = repo_root().join("loadtest").join(tool);
    let entries = fs::read_dir(dir).expect("scripts");
    let names = entries.map(|entry| entry.expect("an entry").file_name());
    let names = names.map(|name| name.into_string().expect("names are UTF-8"));
    let stems = names.filter_map(|name| name.strip_suffix(extension).map(str::to_owned));
    let found: BTreeSet<String> = stems.collect();
    assert!(found.len() >= 4, "{found:?}");
    found
}

fn every_scenario() -> Vec<(&'static str, String)> {
    let for_tool =
        |tool, extension| scenarios(tool, extension).into_iter().map(move |name| (tool, name));
    for_tool("wrk", ".lua").chain(for_tool("k6", ".js")).collect()
}

#[track_caller]
fn assert_scripts_pass(tool: &'static str) {
    for (_, name) in every_scenario().iter().filter(|(other, _)| *other == tool) {
        let (stdout, _) = run(&mut scenario(tool, name, &["--tiny"]), 0);
        assert!(stdout.ends_with(&format!("\nok: {tool} {name}\n")), "{stdout}");
        assert!(stdout.starts_with("broker: process "), "{stdout}");
    }
}

#[test]
fn wrk_scripts_pass() {
    assert_scripts_pass("wrk");
}

#[test]
fn k6_scripts_pass() {
    assert_scripts_pass("k6");
}

#[test]
fn scenarios_are_listed_and_documented() {
    let docs = fs::read_to_string(repo_root().join("docs/benchmarks.md"))
        .expect("read docs/benchmarks.md");
    let (list, _) = run(&mut launcher_command(&[]), 0);
    let all = every_scenario();
    assert_eq!(list.lines().count(), all.len(), "{list}");
    let parse_line = |line: &str| {
        let (command, description) = line.split_once(" # ").unwrap_or((line, ""));
        let command: Vec<&str> = command.split_whitespace().collect();
        (command.join(" "), description.to_owned())
    };
    for (tool, name) in all {
        let command = format!("bash loadtest/run.sh {tool} {name}");
        let listed = list.lines().map(parse_line).find(|(listed, _)| *listed == command);
        let (_, description) = listed.unwrap_or_else(|| panic!("{command} in {list}"));
        assert!(!description.is_empty(), "{command} has no description");
        let is_documented = docs.lines().any(|line| parse_line(line).0 == command);
        assert!(is_documented, "{command} is missing from docs/benchmarks.md");
    }
}

/// A one-byte memory budget makes the broker reject every push.
#[test]
fn rejected_request_fails_run() {
    for (tool, name) in
        [("wrk", "pipelined"), ("k6", "presence_fan_out"), ("k6", "request_reply_session")]
    {
        let mut command = scenario(tool, name, &["--tiny"]);
        command.env("QUEEN_EPHEMERAL_MAX_BYTES", "1");
        let (stdout, stderr) = run(&mut command, 1);
        assert!(stdout.contains("503"), "{stdout}{stderr}");
        assert!(stderr.ends_with(&format!("\nFAILED: {tool} {name}\n")), "{stderr}");
    }
}

#[test]
fn broker_exit_fails_run() {
    let mut command = launcher_command(&["wrk", "push", "--tiny", "--broker", "/bin/false"]);
    let (_, stderr) = run(&mut command, 1);
    assert!(stderr.contains("the broker exited"), "{stderr}");
}

#[test]
fn invalid_arguments_are_reported() {
    for arguments in [
        &["wrk"][..],
        &["wrk", "nonsense"],
        &["wrk", "../wrk/push"],
        &["ab", "push"],
        &["wrk", "push", "--nonsense"],
        &["wrk", "push", "pop"],
        &["wrk", "push", "--broker"],
        &["wrk", "push", "--broker", "/nonsense"],
        &["--install", "--tiny"],
    ] {
        let (stdout, stderr) = run(&mut launcher_command(arguments), 2);
        assert_eq!(stdout, "", "{arguments:?}");
        assert!(stderr.starts_with("run.sh: "), "{arguments:?}: {stderr}");
    }
}

fn signal(child: &Child, signal: Signal) {
    kill_process(Pid::from_child(child), signal).expect("send signal");
}

/// Signals the launcher during a full-size run and checks that it stops the broker.
#[track_caller]
fn interrupt(tool: &str, name: &str, kind: Signal) {
    // Avoid `timeout`, which would receive the signal instead. Reset SIGINT, because background
    // jobs inherit it as ignored and a shell cannot trap a signal that was ignored at startup.
    let mut command = Command::new("env");
    let broker = env!("CARGO_BIN_EXE_queen");
    command
        .args(["--default-signal=INT", "bash"])
        .arg(launcher())
        .args([tool, name, "--broker", broker])
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped());
    let mut child = command.spawn().expect("spawn launcher");
    let mut stdout = BufReader::new(child.stdout.take().expect("stdout is piped"));
    let mut line = String::new();
    stdout.read_line(&mut line).expect("read first line");
    let pid = line.split_whitespace().nth(2).expect("broker pid");
    let process = Path::new("/proc").join(pid);
    assert!(process.exists(), "{line}");
    signal(&child, kind);
    let limit = Duration::from_secs(60);
    eventually_within(limit, "the launcher exits", || {
        child.try_wait().expect("poll launcher").is_some()
    });
    assert!(!process.exists(), "the broker is still running");
    let status = child.wait().expect("wait for launcher").code();
    assert_eq!(status, Some(128 + kind.as_raw()));
    let mut stderr = String::new();
    let mut stream = child.stderr.take().expect("stderr is piped");
    stream.read_to_string(&mut stderr).expect("read stderr");
    assert!(stderr.ends_with(&format!("FAILED: {tool} {name}\n")), "{stderr}");
}

#[test]
fn interrupt_stops_broker() {
    interrupt("wrk", "push", Signal::TERM);
    interrupt("k6", "mixed", Signal::INT);
}

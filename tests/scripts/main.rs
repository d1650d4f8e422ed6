//! Tests `loadtest/run.sh`: its options, error handling and cleanup. `direct` runs every wrk and k6
//! script without it, and `measurements` runs the shard sweep and the tail latency benchmark.
//! `quick_start` runs the commands of the README.

mod direct;
mod measurements;
mod quick_start;

use std::collections::BTreeSet;
use std::ffi::OsStr;
use std::fs;
use std::io::{BufRead, BufReader};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Output, Stdio};
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process};

use queen_test_support::{Broker, BrokerBuilder, Setup, eventually, eventually_within, token};

/// A tiny run takes a few seconds, but may first have to install wrk or k6.
const TIMEOUT_S: &str = "200";

/// Matches inherited environment variables that would change the broker or the load.
fn is_setting(name: &str) -> bool {
    ["QUEEN_", "POP_", "LOAD_"].iter().any(|prefix| name.starts_with(prefix))
}

fn repo_root() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR"))
}

fn launcher() -> PathBuf {
    repo_root().join("loadtest/run.sh")
}

/// Selects a proxy that refuses connections, so that any request through it fails.
const UNREACHABLE_PROXY: [(&str, &str); 6] = [
    ("http_proxy", "http://127.0.0.1:1"),
    ("HTTP_PROXY", "http://127.0.0.1:1"),
    ("all_proxy", "http://127.0.0.1:1"),
    ("ALL_PROXY", "http://127.0.0.1:1"),
    ("no_proxy", "other.invalid"),
    ("NO_PROXY", "other.invalid"),
];

/// Runs a program under `timeout`, from outside the repository.
fn timed_command(program: impl AsRef<OsStr>) -> Command {
    let mut command = Command::new("timeout");
    command
        .args(["--kill-after=60", TIMEOUT_S])
        .arg(program)
        .current_dir(std::env::temp_dir())
        .stdin(Stdio::null());
    for (name, _) in std::env::vars().filter(|(name, _)| is_setting(name)) {
        command.env_remove(name);
    }
    command
}

fn launcher_command(arguments: &[&str]) -> Command {
    let mut command = timed_command("bash");
    command.arg(launcher()).args(arguments);
    command
}

fn broker_with_authentication(shards: u16) -> Broker {
    BrokerBuilder::new(Setup::with_shards(shards))
        .set("JWT_ENABLED", "on")
        .set("JWT_SECRET", token::SECRET)
        .start()
}

fn read_write_token() -> String {
    token::bearer("read-write", "load").replace("Bearer ", "")
}

fn queue_count(broker: &Broker) -> u64 {
    let authorization = token::bearer("read-write", "test");
    let mut client = broker.plain_client().with_header("Authorization", &authorization);
    client.get("/api/v1/ephemeral/queues").expect(200)["count"].as_u64().expect("a count")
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

/// Like `run` for a command that must succeed. If it runs k6, also checks that the latencies are
/// not rounded to milliseconds.
#[track_caller]
fn run_load(tool: &str, command: &mut Command) -> String {
    if tool != "k6" {
        return run(command, 0).0;
    }
    let path = Path::new(env!("CARGO_TARGET_TMPDIR")).join(format!("k6-{}", uuid::Uuid::new_v4()));
    let (stdout, _) = run(command.env("K6_SUMMARY_EXPORT", &path), 0);
    let summary = fs::read_to_string(&path).expect("read summary");
    fs::remove_file(&path).expect("remove summary");
    let summary: serde_json::Value = serde_json::from_str(&summary).expect("parse summary");
    let trends = ["round_trip", "heartbeat_delivery"].map(|name| &summary["metrics"][name]);
    assert!(trends.iter().any(|trend| trend.is_object()), "{summary}");
    for trend in trends.into_iter().filter(|trend| trend.is_object()) {
        // Unlike the percentiles, the maximum is not interpolated.
        let max_ms = trend["max"].as_f64().expect("a latency");
        assert!(max_ms.fract() > 0.0, "{command:?}: {trend}");
    }
    stdout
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

#[test]
fn temporary_broker_runs_on_its_own_cpus() {
    let mut command = scenario("wrk", "pop", &["--tiny"]);
    // An inherited key must not turn authentication on.
    let (stdout, _) = run(command.env("JWT_SECRET", token::SECRET), 0);
    assert!(stdout.starts_with("broker: process "), "{stdout}");
    assert!(stdout.ends_with("\nok: wrk pop\n"), "{stdout}");
    let plan = timed_command(env!("CARGO_BIN_EXE_queen")).arg("cpus").output().expect("run queen");
    if let Some(cpus) = text(&plan).0.lines().find_map(|line| line.strip_prefix("load=")) {
        assert!(stdout.contains(&format!("; load: CPU {cpus}\n")), "{stdout}");
    }
}

#[test]
fn running_broker_is_loaded_on_every_shard() {
    let broker = broker_with_authentication(8);
    let mut command = launcher_command(&["wrk", "pop", "--duration", "1", "--threads", "2"]);
    command.args(["--url", &broker.url(), "--token", &read_write_token()]);
    let (stdout, _) = run(&mut command, 0);
    assert!(stdout.contains("2 threads and 128 connections"), "{stdout}");
    assert!(stdout.contains("shards: 8, queues: 256\n"), "{stdout}");
    for core in 0..8 {
        let requests = broker.sample(&format!("queen_core_requests_total{{core=\"{core}\"}}"));
        assert!(requests > 0.0, "shard {core} received no request");
    }
    assert_eq!(queue_count(&broker), 0);
}

#[test]
fn announced_connections_are_a_multiple_of_the_wrk_threads() {
    let arguments = ["--tiny", "--connections", "7", "--threads", "4"];
    let (stdout, _) = run(&mut scenario("wrk", "push", &arguments), 0);
    assert!(stdout.contains("connections: 4, threads: 4,"), "{stdout}");
    assert!(stdout.contains("4 threads and 4 connections"), "{stdout}");
}

#[test]
fn workers_are_started_with_the_token_and_tenant() {
    const TENANT: &str = "11111111-1111-4111-8111-111111111111";
    let broker = BrokerBuilder::new(Setup::with_shards(2))
        .set("JWT_ENABLED", "on")
        .set("JWT_SECRET", token::SECRET)
        .set("JWT_TRUST_TENANT_HEADER", "on")
        .set("QUEEN_TENANCY_HEADER", "on")
        .start();
    let arguments = ["--tiny", "--queues", "2", "--url", &broker.url(), "--tenant", TENANT];
    let (_, stderr) = run(&mut scenario("wrk", "request_route", &arguments), 1);
    assert!(stderr.contains("the workers cannot use"), "{stderr}");
    for tool in ["wrk", "k6"] {
        let mut command = scenario(tool, "request_route", &arguments);
        let stdout =
            run_load(tool, command.args(["--threads", "4", "--token", &read_write_token()]));
        assert!(stdout.contains("2, workers of each: 2, slots per worker: 2\n"), "{stdout}");
    }
    let authorization = token::bearer("read-write", "test");
    let client = broker.plain_client().with_header("Authorization", &authorization);
    let mut client = client.with_header("x-queen-tenant", TENANT);
    eventually("the services disappear", || {
        client.get("/api/v1/ephemeral/queues").expect(200)["count"] == 0
    });
}

#[test]
fn url_can_have_an_ipv6_address() {
    let broker = BrokerBuilder::any().start();
    // Unlike ::1, an IPv4-mapped address also works in a container without IPv6 addresses.
    let url = format!("http://[::ffff:127.0.0.1]:{}", broker.address().port());
    run(&mut launcher_command(&["wrk", "push", "--tiny", "--url", &url]), 0);
    assert_eq!(queue_count(&broker), 0);
}

#[test]
fn load_bypasses_the_proxy() {
    let broker = BrokerBuilder::any().start();
    // This address reaches the local host, but k6 does not exempt it as it does 127.0.0.1.
    let url = format!("http://0.0.0.0:{}", broker.address().port());
    for tool in ["wrk", "k6"] {
        let mut command = scenario(tool, "request_route", &["--tiny", "--url", &url]);
        run(command.env("PATH", direct::tool_path()).envs(UNREACHABLE_PROXY), 0);
    }
}

#[test]
fn build_uses_the_proxy() {
    let mut command = launcher_command(&["wrk", "request_route"]);
    // Bash imports this variable as the function `cargo`.
    command.env("BASH_FUNC_cargo%%", "() { printenv http_proxy no_proxy NO_PROXY; exit 7; }");
    let (stdout, _) = run(command.env("PATH", direct::tool_path()).envs(UNREACHABLE_PROXY), 7);
    assert_eq!(stdout, "http://127.0.0.1:1\nother.invalid\nother.invalid\n");
}

#[test]
fn help_lists_options() {
    let (stdout, _) = run(&mut launcher_command(&["--help"]), 0);
    for option in ["--url", "--token", "--connections", "--threads", "--duration", "--queues"] {
        assert!(stdout.contains(option), "{stdout}");
    }
}

#[test]
fn scenarios_are_listed_and_documented() {
    let docs = fs::read_to_string(repo_root().join("loadtest/README.md"))
        .expect("read loadtest/README.md");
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
        assert!(is_documented, "{command} is missing from loadtest/README.md");
    }
}

/// A limit of one byte makes the broker reject every push or call. A call that finds a free worker
/// uses none of the broker's memory budget.
#[test]
fn rejected_request_fails_run() {
    for (tool, name, limit, evidence) in [
        ("wrk", "pipelined", "QUEEN_EPHEMERAL_MAX_BYTES", "\nrejected with 503 "),
        ("k6", "presence_fan_out", "QUEEN_EPHEMERAL_MAX_BYTES", "503"),
        ("k6", "request_reply_session", "QUEEN_EPHEMERAL_QUEUE_MAX_BYTES", "queue_full"),
    ] {
        let mut command = scenario(tool, name, &["--tiny"]);
        command.env(limit, "1");
        let (stdout, stderr) = run(&mut command, 1);
        assert!(stdout.contains(evidence), "{stdout}{stderr}");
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
        &["wrk", "push", "--broker", "/"],
        &["wrk", "push", "--connections", "0"],
        &["wrk", "push", "--duration"],
        &["wrk", "push", "--url", "localhost"],
        &["--install", "--tiny"],
    ] {
        let (stdout, stderr) = run(&mut launcher_command(arguments), 2);
        assert_eq!(stdout, "", "{arguments:?}");
        assert!(stderr.starts_with("run.sh: "), "{arguments:?}: {stderr}");
    }
}

#[test]
fn url_can_be_combined_with_broker() {
    let broker = BrokerBuilder::any().start();
    // The run would fail if it started this executable.
    let arguments = ["wrk", "push", "--tiny", "--broker", "/bin/false", "--url", &broker.url()];
    let (stdout, _) = run(&mut launcher_command(&arguments), 0);
    assert!(stdout.contains(&format!("load: {},", broker.url())), "{stdout}");
}

/// Starts the launcher so that it can receive signals.
fn spawn_launcher(arguments: &[&str]) -> Child {
    // Avoid `timeout`, which would receive the signal instead. Reset SIGINT, because background
    // jobs inherit it as ignored and a shell cannot trap a signal that was ignored at startup.
    let mut command = Command::new("env");
    command
        .args(["--default-signal=INT", "bash"])
        .arg(launcher())
        .args(arguments)
        .args(["--duration", "120", "--connections", "4"])
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped());
    command.spawn().expect("spawn launcher")
}

#[track_caller]
fn interrupt(mut child: Child, kind: Signal) {
    kill_process(Pid::from_child(&child), kind).expect("send signal");
    eventually_within(Duration::from_secs(60), "the launcher exits", || {
        child.try_wait().expect("poll launcher").is_some()
    });
    let output = child.wait_with_output().expect("wait for launcher");
    let (stdout, stderr) = text(&output);
    assert_eq!(output.status.code(), Some(128 + kind.as_raw()), "{stdout}{stderr}");
    assert!(stderr.contains("FAILED: "), "{stderr}");
}

#[test]
fn interrupt_stops_temporary_broker() {
    let mut child = spawn_launcher(&["wrk", "push", "--broker", env!("CARGO_BIN_EXE_queen")]);
    let mut line = String::new();
    let stdout = child.stdout.as_mut().expect("stdout is piped");
    BufReader::new(stdout).read_line(&mut line).expect("read first line");
    let pid = line.split_whitespace().nth(2).expect("broker pid");
    let process = Path::new("/proc").join(pid);
    assert!(process.exists(), "{line}");
    // Bash 5.2 exits with 2 if a trap runs between two command substitutions, so let it get past those.
    let mut find_wrk = Command::new("pgrep");
    find_wrk.args(["--exact", "wrk", "--parent", &child.id().to_string()]);
    eventually("the load begins", || find_wrk.output().expect("run pgrep").status.success());
    interrupt(child, Signal::TERM);
    assert!(!process.exists(), "the broker is still running");
}

#[test]
fn interrupt_deletes_queues() {
    let broker = BrokerBuilder::any().start();
    // k6 creates two queues during setup, so more of them show that the load has begun.
    let calls = ["wrk", "request_route", "--queues", "5", "--broker", env!("CARGO_BIN_EXE_queen")];
    // wrk ignores SIGINT while it declares these queues.
    let starting = ["wrk", "push", "--queues", "500"];
    for arguments in [&["wrk", "pop"][..], &starting, &["k6", "request_reply"], &calls] {
        let child = spawn_launcher(&[arguments, &["--url", &broker.url()]].concat());
        eventually_within(Duration::from_secs(200), "the load begins", || queue_count(&broker) > 4);
        interrupt(child, Signal::INT);
        // A service outlasts its workers by 5 s.
        eventually(&format!("{arguments:?} leaves no queue"), || queue_count(&broker) == 0);
    }
}

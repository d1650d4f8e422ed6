//! Runs `loadtest/sweep.sh` and `bench/tails/run.sh` briefly, and checks that the other benchmarks
//! bypass proxies. No speed is asserted.

use std::assert_matches;
use std::fs;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process};

use queen_test_support::eventually_within;

use crate::direct::tool_path;
use crate::{UNREACHABLE_PROXY, repo_root, run, timed_command};

fn script(path: &str, arguments: &str) -> Command {
    let mut command = timed_command("bash");
    command.arg(repo_root().join(path)).args(["--broker", env!("CARGO_BIN_EXE_queen")]);
    command.args(arguments.split(' '));
    command
}

fn rows<'a>(output: &'a str, name: &str) -> Vec<&'a str> {
    output.lines().filter(|line| line.split(' ').next() == Some(name)).collect()
}

/// The commands of the processes that have `marker` in their environment.
fn processes_with(marker: &str) -> Vec<String> {
    let read = |process: &Path, file| fs::read_to_string(process.join(file)).unwrap_or_default();
    let processes = fs::read_dir("/proc").expect("list processes").flatten();
    let processes = processes.map(|entry| entry.path());
    let marked = processes.filter(|process| read(process, "environ").contains(marker));
    marked.map(|process| read(&process, "cmdline")).collect()
}

#[test]
fn sweep_reports_every_workload_and_bypasses_the_proxy() {
    let chart = Path::new(env!("CARGO_TARGET_TMPDIR")).join("sweep.svg");
    let mut command = script("loadtest/sweep.sh", "--shards 1 --duration 1 --connections 4");
    command.env("PATH", tool_path()).envs(UNREACHABLE_PROXY);
    let (stdout, _) = run(command.args(["--rate", "100", "--chart"]).arg(&chart), 0);
    for name in ["one-service", "many-services", "pushes", "sessions", "fixed-rate"] {
        assert_matches!(rows(&stdout, name)[..], [row] if row.contains("/s "), "{stdout}");
    }
    let chart = fs::read_to_string(chart).expect("read chart");
    assert_eq!(chart.matches(">1 shard<").count(), 5, "{chart}");
}

#[test]
fn sweep_warns_when_cores_are_shared() {
    let status = fs::read_to_string("/proc/self/status").expect("read status");
    let cpus = status.split_once("Cpus_allowed_list:").expect("a CPU list").1.trim_start();
    let first_cpu = cpus.split(|c: char| !c.is_ascii_digit()).next().expect("a CPU");
    let mut command = timed_command("taskset");
    command.args(["-c", first_cpu, "bash"]).arg(repo_root().join("loadtest/sweep.sh"));
    command.args(["--broker", env!("CARGO_BIN_EXE_queen"), "--workloads", "sessions"]);
    command.args(["--duration", "1", "--connections", "4", "--chart", "/dev/null"]);
    let (stdout, _) = run(&mut command, 0);
    let rows = rows(&stdout, "sessions");
    assert_eq!(rows.len(), 2, "{stdout}");
    assert!(rows.iter().all(|row| row.ends_with("cores are shared")), "{stdout}");
}

/// Runs Python code that can import the modules of the sweep and of `bench/compare`.
fn python(program: &str) -> Command {
    let mut command = timed_command("python3");
    command.args(["-c", program]).current_dir(repo_root().join("loadtest/sweep"));
    command.env("PYTHONPATH", repo_root().join("bench/compare"));
    command
}

#[test]
fn sweep_opens_the_same_connections_at_every_shard_count() {
    let program = "import cpus, main, workloads
def measure(name, layout, options, position):
    print('command', *workloads.command(name, options, 'url', len(layout.load))[0])
    return workloads.Result(1, 1, 1, []), cpus.Usage(0, 0, 0)
main.measure = measure
main.divide = lambda program, shards: cpus.Layout(shards, 'off', [], range(14 - 2 * shards))
main.sweep(main.read_options())";
    let arguments = "--broker /bin/false --shards 1,3,4 --workloads pushes --chart /dev/null";
    let (stdout, _) = run(python(program).args(arguments.split(' ')), 0);
    assert!(stdout.contains("wrk connections: 60\n"), "{stdout}");
    let commands = rows(&stdout, "command");
    assert_eq!(commands.len(), 3, "{stdout}");
    // The generator has 12, 8 and 6 CPUs.
    for (command, threads) in commands.into_iter().zip([12, 6, 6]) {
        assert!(command.contains(&format!("--connections 60 --threads {threads} ")), "{stdout}");
    }
}

#[test]
fn sweep_warnings_follow_the_cpu_time() {
    let program = "from cpus import *
for shares in (1, 0, 0.5), (1, 0, 0.95), (0.5, 0.5, 0.5):
    print(Usage(*shares).warnings(Layout(1, '0', [0], [100000])))";
    let (stdout, _) = run(&mut python(program), 0);
    let expected = ["[]", "['the generator is the limit']", "['a shard waited for its CPU']"];
    assert_eq!(Vec::from_iter(stdout.lines()), expected);
}

#[test]
fn interrupted_sweep_leaves_no_process() {
    let marker = format!("sweep-{}-marker", std::process::id());
    let arguments = "--shards 1 --workloads one-service --duration 120 --connections 2";
    let mut command = script("loadtest/sweep.sh", arguments);
    // Brokers inherit only some variables.
    command.env("PATH", format!("{}:/{marker}", std::env::var("PATH").expect("PATH is set")));
    let mut child = command.stdout(Stdio::null()).spawn().expect("spawn sweep");
    eventually_within(Duration::from_secs(200), "the load begins", || {
        processes_with(&marker).iter().any(|command| command.starts_with("wrk\0"))
    });
    // `timeout` passes the signal to its process group, as a terminal does.
    kill_process(Pid::from_child(&child), Signal::INT).expect("send signal");
    assert_eq!(child.wait().expect("wait for sweep").code(), Some(130));
    assert_eq!(processes_with(&marker), [""; 0]);
}

#[test]
fn tails_compares_brokers() {
    let mut command = script("bench/tails/run.sh", "--rows ^tls$ --seconds 1 --rounds 1");
    let (stdout, _) = run(command.args(["--broker", env!("CARGO_BIN_EXE_queen")]), 0);
    let rows = rows(&stdout, "tls");
    assert_eq!(rows.len(), 2, "{stdout}");
    assert!(rows.iter().all(|row| row.contains(" handshakes/s")), "{stdout}");
}

#[test]
fn comparison_clients_bypass_the_proxy() {
    let program = "from types import SimpleNamespace
from workloads import Round, Workload
system = SimpleNamespace(clients={'Rust': ['sh', '-c', 'echo \"$no_proxy $NO_PROXY\"']})
with Round(system, Workload('', None, [], {}), 1, True).client('', 'http://host', 1) as client:
    print(client.stdout.read(), end='')";
    let mut command = python(program);
    command.current_dir(repo_root().join("bench/compare")).envs(UNREACHABLE_PROXY);
    assert_eq!(run(&mut command, 0).0, "* *\n");
}

#[test]
fn fault_benchmark_bypasses_the_proxy() {
    let mut command = script("bench/faults/run.sh", "--jobs 1");
    // Bash imports these variables as functions. `env` prints its arguments instead of starting the
    // benchmark, and the others stand in for root and for iproute2.
    command.env("BASH_FUNC_env%%", r#"() { echo "$@"; }"#);
    command.env("BASH_FUNC_id%%", "() { echo 0; }").env("BASH_FUNC_ip%%", "() { :; }");
    let (stdout, _) = run(command.env("QUEEN_TEST_PYTHON", "python3"), 0);
    assert!(stdout.contains(" no_proxy=* python3 "), "{stdout}");
}

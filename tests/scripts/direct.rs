//! Runs the wrk and k6 scripts with the tools' own commands, as their documentation shows.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::OnceLock;

use rustix::process::{Pid, Signal, kill_process};

use queen_test_support::{BrokerBuilder, eventually};

use crate::{
    broker_with_authentication, every_scenario, launcher_command, queue_count, read_write_token,
    repo_root, run, run_load, text, timed_command,
};

/// Installs missing tools, and returns the `PATH` that has both.
pub(crate) fn tool_path() -> &'static str {
    static PATH: OnceLock<String> = OnceLock::new();
    PATH.get_or_init(|| {
        run(&mut launcher_command(&["--install"]), 0);
        let target = std::env::var("CARGO_TARGET_DIR").unwrap_or_else(|_| "target".to_owned());
        let k6_dir = repo_root().join(target).join("load-tools/conda-k6/bin");
        format!("{}:{}", std::env::var("PATH").expect("PATH is set"), k6_dir.display())
    })
}

fn script_path(tool: &str, name: &str) -> PathBuf {
    let extension = if tool == "wrk" { "lua" } else { "js" };
    repo_root().join(format!("loadtest/{tool}/{name}.{extension}"))
}

fn tool_command(tool: &str, script: &Path, url: &str) -> Command {
    let mut command = timed_command(tool);
    command.env("PATH", tool_path());
    if tool == "wrk" {
        command.args(["--duration", "1", "--timeout", "30", "--script"]).arg(script).arg(url);
    } else {
        command.args(["run", "--quiet", "--no-usage-report", "--address", ""]).arg(script);
        command.envs([("QUEEN_URL", url), ("LOAD_CONNECTIONS", "2"), ("LOAD_DURATION_S", "1")]);
    }
    command
}

#[track_caller]
fn assert_fails(command: &mut Command, message: &str) {
    let output = command.output().expect("spawn timeout");
    let (stdout, stderr) = text(&output);
    assert!(!output.status.success(), "{command:?}:\n{stdout}{stderr}");
    assert!(stderr.contains(message), "{command:?}:\n{stdout}{stderr}");
}

#[track_caller]
fn assert_scripts_pass(tool: &str) {
    let broker = broker_with_authentication(2);
    // `request_route` needs the workers that the launcher starts.
    let is_selected = |(other, name): &(&str, String)| *other == tool && name != "request_route";
    for (_, name) in every_scenario().into_iter().filter(is_selected) {
        let mut command = tool_command(tool, &script_path(tool, &name), &broker.url());
        let stdout = run_load(tool, command.env("QUEEN_TOKEN", read_write_token()));
        let evidence = if tool == "wrk" { "\nresult: ok\n" } else { "roles_finished" };
        assert!(stdout.contains(evidence), "{name}: {stdout}");
        assert_eq!(queue_count(&broker), 0, "{name}");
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
fn missing_token_wrong_url_and_stopped_broker_fail() {
    let broker = broker_with_authentication(1);
    let url = broker.url();
    let wrong_url = format!("{url}/nonsense");
    let wrk = |url: &str| tool_command("wrk", &script_path("wrk", "push"), url);
    let k6 = |url: &str| tool_command("k6", &script_path("k6", "mixed"), url);
    assert_fails(&mut wrk(&url), "QUEEN_TOKEN");
    assert_fails(&mut k6(&url), "QUEEN_TOKEN");
    assert_fails(&mut wrk(&wrong_url), "/nonsense");
    assert_fails(&mut k6(&wrong_url), "no queen broker");
    assert_fails(&mut k6("127.0.0.1:6632"), "must be a URL");
    broker.kill();
    assert_fails(&mut wrk(&url), "unable to connect");
    assert_fails(&mut k6(&url), "no queen broker");
}

#[test]
fn wrong_reply_and_unnamed_services_fail() {
    let broker = BrokerBuilder::any().start();
    let url = broker.url();
    let queen = |arguments: &[&str]| {
        let mut command = timed_command(env!("CARGO_BIN_EXE_queen"));
        command.args(arguments).args(["--url", &url]);
        command
    };
    let mut worker = queen(&["reply", "constant", "\"wrong\""]);
    let mut worker = worker.stdout(Stdio::null()).spawn().expect("spawn worker");
    eventually("the worker starts", || {
        run(&mut queen(&["members", "constant", "--json"]), 0).0.contains("worker")
    });
    for tool in ["wrk", "k6"] {
        for (services, evidence) in [("constant", "wrong"), ("", "set LOAD_SERVICES")] {
            let mut command = tool_command(tool, &script_path(tool, "request_route"), &url);
            let output = command.env("LOAD_SERVICES", services).output().expect("spawn timeout");
            let text = <[String; 2]>::from(text(&output)).concat();
            assert!(!output.status.success() && text.contains(evidence), "{command:?}:\n{text}");
        }
    }
    kill_process(Pid::from_child(&worker), Signal::TERM).expect("send signal");
    worker.wait().expect("wait for worker");
}

#[test]
fn script_without_its_modules_fails() {
    let broker = BrokerBuilder::any().start();
    let dir = Path::new(env!("CARGO_TARGET_TMPDIR")).join("scripts-without-modules");
    fs::create_dir_all(&dir).expect("create directory");
    for (tool, name) in every_scenario() {
        let script = script_path(tool, &name);
        let copy = dir.join(script.file_name().expect("a file name"));
        fs::copy(&script, &copy).expect("copy script");
        assert_fails(&mut tool_command(tool, &copy, &broker.url()), "shared/");
    }
}

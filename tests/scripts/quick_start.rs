//! Runs the quick start of the README. Only the broker's address and executable are replaced.

use std::fs;

use regex::Regex;

use queen_test_support::BrokerBuilder;

use crate::direct::tool_path;
use crate::{repo_root, run, timed_command};

/// After a failure, a background job would keep the output open.
const STOP_JOBS: &str = "trap 'kill $(jobs -p) 2>/dev/null || true' EXIT";

struct Step<'a> {
    commands: &'a str,
    output: &'a str,
}

/// Returns the steps that follow the start of the broker.
fn steps(readme: &str) -> Vec<Step<'_>> {
    let section = readme.split("\n## ").find(|section| section.starts_with("Quick start\n"));
    let mut blocks = section.expect("a quick start").split("```").skip(1).step_by(2);
    assert!(blocks.next().is_some_and(|block| block.starts_with("sh\n./run.sh")));
    let mut steps = Vec::new();
    while let Some(block) = blocks.next() {
        let commands = block.strip_prefix("sh\n").expect("an `sh` block");
        let output = blocks.next().and_then(|block| block.strip_prefix("text\n"));
        steps.push(Step { commands, output: output.expect("a `text` block with the output") });
    }
    steps
}

/// `...` matches anything, and whitespace is ignored.
fn output_matches(expected: &str, actual: &str) -> bool {
    let compact = |text: &str| text.split_whitespace().collect::<String>();
    let pattern = Vec::from_iter(compact(expected).split("...").map(regex::escape)).join(".*");
    Regex::new(&format!("^{pattern}$")).expect("a valid pattern").is_match(&compact(actual))
}

#[test]
fn commands_print_the_documented_output_twice() {
    let readme = fs::read_to_string(repo_root().join("README.md")).expect("read README.md");
    let steps = steps(&readme);
    let all_commands = String::from_iter(steps.iter().map(|step| step.commands));
    assert!(output_matches(".../push.../pop.../request...wrk...", &all_commands), "{all_commands}");

    let broker = BrokerBuilder::any().start();
    for Step { commands, output } in steps.iter().chain(&steps) {
        let script = commands
            .replace("http://127.0.0.1:6632", &broker.url())
            .replace("target/release/queen", concat!("'", env!("CARGO_BIN_EXE_queen"), "'"));
        let mut shell = timed_command("bash");
        // `wait` times out if the step leaves a worker running.
        shell.args(["-euo", "pipefail", "-c", &format!("{STOP_JOBS}\n{script}wait")]);
        shell.current_dir(repo_root()).env("PATH", tool_path());
        shell.env("QUEEN_URL", broker.url()).env("no_proxy", "127.0.0.1");
        let (actual, _) = run(&mut shell, 0);
        assert!(output_matches(output, &actual), "{commands}expected:\n{output}actual:\n{actual}");
    }
}

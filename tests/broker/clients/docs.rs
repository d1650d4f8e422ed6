//! Runs the examples of the README and `docs/` against a real broker.
//!
//! An example is a `js`, `python` or `rust` block, or an `sh` block that calls `curl`. The `text`
//! block after it is the expected output, in which `...` matches anything and whitespace is ignored.
//! Each page gets a new broker and database, and its shell examples share their variables.
//! An example that calls `serve` and `client.run()` is a worker. It has no output, and runs until the
//! end of its page or the next worker of its service. Any other example that calls `client.run()`
//! gets SIGTERM once it has printed as many lines as are expected.
//! The background jobs of a shell example end with it.

use std::collections::HashMap;
use std::fs;
use std::io::{BufRead, BufReader, Read};
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::path::Path;
use std::process::{Command, Stdio};

use rustix::process::Signal;

use crate::clients::cli::Tail;
use crate::clients::scripts::{node, python};
use crate::support::data_dir::signal;
use crate::support::{Broker, BrokerBuilder, Database, eventually};

const DOCUMENTED_URL: &str = "http://127.0.0.1:6632";
const DOCUMENTED_SESSION_URL: &str = "ws://127.0.0.1:6632";

/// Ends an example that hangs.
const JS_PRELUDE: &str = "setTimeout(() => process.exit(1), 300_000).unref();\n";

/// Ends an example that hangs.
const PYTHON_PRELUDE: &str = "__import__('signal').alarm(300)\n";

/// The Python client imports aiohttp within the timeout of its first HTTP request. That takes half a
/// second of CPU time, so an example that needs it imports it beforehand.
fn python_imports(code: &str) -> &'static str {
    let members = ["commit", "configure", "ephemeral", "http", "kv", "push", "schedule", "work"];
    let uses_http = members.iter().any(|member| code.contains(&format!("client.{member}")));
    if uses_http { "__import__('aiohttp')\n" } else { "" }
}

/// A background job would keep the example's output open. It may exit before it is signalled.
const STOP_JOBS: &str = "trap 'kill $(jobs -p) 2>/dev/null || true' EXIT";

struct Example<'a> {
    language: &'a str,
    code: &'a str,
    /// `None` for a worker.
    output: Option<&'a str>,
}

fn examples(page: &str) -> Vec<Example<'_>> {
    let fenced = page.split("```").skip(1).step_by(2);
    let mut blocks = fenced.map(|block| block.split_once('\n').expect("a code block"));
    let mut examples = Vec::new();
    while let Some((language, code)) = blocks.next() {
        let calls_curl = language == "sh" && code.contains("curl ");
        let is_program = ["js", "python", "rust"].contains(&language);
        if is_program && code.contains("client.run()") && !services(code).is_empty() {
            examples.push(Example { language, code, output: None });
        } else if is_program || calls_curl {
            let Some(("text", output)) = blocks.next() else {
                panic!("this example needs a `text` block with its output:\n{code}");
            };
            examples.push(Example { language, code, output: Some(output) });
        }
    }
    examples
}

fn services(code: &str) -> Vec<&str> {
    code.split("serve(\"").skip(1).map(|rest| rest.split_once('"').unwrap().0).collect()
}

fn output_matches(expected: &str, actual: &str) -> bool {
    let compact = |text: &str| text.split_whitespace().collect::<String>();
    let (expected, actual) = (compact(expected), compact(actual));
    let parts: Vec<&str> = expected.split("...").collect();
    let [first, middle @ .., last] = &parts[..] else {
        return expected == actual;
    };
    let mut rest = actual.strip_prefix(first);
    for part in middle {
        rest = rest.and_then(|rest| Some(rest.split_once(part)?.1));
    }
    rest.is_some_and(|rest| rest.ends_with(last))
}

/// `variables` is a script that restores the shell's variables.
fn command(example: &Example<'_>, broker: &Broker, variables: &str) -> Command {
    let code = example.code.replace(DOCUMENTED_URL, &broker.url());
    let mut command;
    match example.language {
        "rust" => {
            assert_eq!(example.code, include_str!("../../../clients/rust/examples/worker.rs"));
            let queen = Path::new(env!("CARGO_BIN_EXE_queen"));
            command = Command::new(queen.with_file_name("examples").join("worker"));
        }
        "python" => {
            command = Command::new(python());
            let imports = python_imports(&code);
            command.args(["-uc", &format!("{PYTHON_PRELUDE}{imports}{code}")]);
        }
        "js" => {
            let url = broker.url().replacen("http", "ws", 1);
            let library = concat!(env!("CARGO_MANIFEST_DIR"), "/clients/javascript/index.js");
            let code = code.replace("from \"queen-rpc\"", &format!("from {library:?}"));
            let script = JS_PRELUDE.to_owned() + &code.replace(DOCUMENTED_SESSION_URL, &url);
            command = Command::new(node());
            command.args(["--input-type=module", "--eval", &script]);
        }
        _ => {
            // With a shell function, `kill` would reach only the subshell of a background job.
            let queen = concat!("hash -p '", env!("CARGO_BIN_EXE_queen"), "' queen");
            let code = code.replace("target/release/queen ", "queen ");
            let prelude = format!("set -aeuo pipefail\n{STOP_JOBS}\n{variables}{queen}");
            let script = format!("{prelude}\n{code}printf '\\0'; export -p");
            command = Command::new("bash");
            command.args(["-c", &script]);
        }
    }
    // Keeps proxy settings from affecting the examples.
    command.env_clear().envs(std::env::var_os("PATH").map(|path| ("PATH", path)));
    command.env("QUEEN_URL", broker.url());
    command
}

fn run(mut command: Command, variables: &mut String) -> String {
    let output = command.output().expect("`bash tests/all.sh` installs the interpreters");
    assert!(output.status.success(), "{command:?}\n{output:?}");
    let stdout = String::from_utf8(output.stdout).unwrap();
    let Some((output, exports)) = stdout.split_once('\0') else { return stdout };
    *variables = exports.to_owned();
    output.to_owned()
}

/// Runs a program that works until SIGTERM, and returns all of its output.
fn run_until_printed(mut command: Command, code: &str, lines: usize) -> String {
    let mut program = Tail(command.stdout(Stdio::piped()).spawn().unwrap());
    let mut stdout = BufReader::new(program.0.stdout.take().unwrap());
    let mut output = String::new();
    for _ in 0..lines {
        stdout.read_line(&mut output).unwrap();
    }
    stop(program, code);
    stdout.read_to_string(&mut output).unwrap();
    output
}

/// Always true of Node.js, which has a default handler. Its examples reach `run()` before they
/// handle a call or a job.
fn catches_sigterm(pid: u32) -> bool {
    let status = fs::read_to_string(format!("/proc/{pid}/status")).unwrap();
    let mask = status.lines().find_map(|line| line.strip_prefix("SigCgt:")).unwrap();
    u64::from_str_radix(mask.trim(), 16).unwrap() & (1 << (Signal::TERM.as_raw() - 1)) != 0
}

fn stop(mut program: Tail, code: &str) {
    // The broker lists a worker before the program reaches `run()`, which installs the handler.
    eventually(&format!("this example handles SIGTERM:\n{code}"), || {
        program.0.try_wait().unwrap().is_some() || catches_sigterm(program.0.id())
    });
    signal(program.0.id(), Signal::TERM);
    let status = program.0.wait().unwrap();
    assert!(status.success(), "this example ended with {status}:\n{code}");
}

/// Returns once the worker has started all of its services.
fn start_worker(mut command: Command, code: &str, broker: &Broker) -> Tail {
    let queues = services(code);
    let count_members = |queue: &str| {
        let response =
            broker.plain_client().get(&format!("/api/v1/ephemeral/queues/{queue}/members"));
        response.json()["members"].as_array().map_or(0, Vec::len)
    };
    eventually("the previous worker has left", || count_members(queues[0]) == 0);
    assert!(queues.iter().all(|queue| *queue == queues[0]), "one queue per worker:\n{code}");
    let worker = Tail(command.spawn().expect("`cargo test --no-run` builds the Rust examples"));
    eventually(code, || count_members(queues[0]) == queues.len());
    worker
}

/// Returns a description of each example whose output differs from the documented one.
fn run_page(path: &Path, examples: &[Example<'_>], broker: &Broker) -> Vec<String> {
    let (mut variables, mut workers, mut failures) = (String::new(), HashMap::new(), Vec::new());
    for example in examples {
        let command = command(example, broker, &variables);
        let Example { code, output, .. } = *example;
        let Some(output) = output else {
            let service = services(code)[0];
            if let Some((previous, code)) = workers.remove(service) {
                stop(previous, code);
            }
            workers.insert(service, (start_worker(command, code, broker), code));
            continue;
        };
        let actual = if code.contains("client.run()") {
            run_until_printed(command, code, output.lines().count())
        } else {
            run(command, &mut variables)
        };
        if !output_matches(output, &actual) {
            failures.push(format!("{path:?}:\n{code}expected:\n{output}actual:\n{actual}"));
        }
    }
    for (worker, code) in workers.into_values() {
        stop(worker, code);
    }
    failures
}

/// Shows whether the requests of a failed example have reached the broker and the database.
fn print_activity(broker: &Broker, database: &Database) {
    let query = "SELECT concat_ws(' | ', application_name, state, wait_event, now() - state_change, \
                 left(query, 100)) FROM pg_stat_activity WHERE datname = current_database()";
    eprintln!("--- sessions of the database");
    for row in database.client().query(query, &[]).unwrap() {
        eprintln!("{:?}", row.get::<_, &str>(0));
    }
    eprintln!("--- metrics of the broker");
    for line in broker.metrics().lines() {
        if !line.starts_with('#') && !line.ends_with(" 0") && !line.contains("_bucket") {
            eprintln!("{line}");
        }
    }
}

fn check_pages(runs_per_broker: usize) {
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    let sections = ["guides", "operations", "reference", "internals"];
    let docs = sections.iter().flat_map(|it| fs::read_dir(root.join("docs").join(it)).unwrap());
    let paths = docs.map(|entry| entry.unwrap().path()).chain([root.join("README.md")]);
    let (mut count, mut failures) = (0, Vec::new());
    for path in paths.filter(|path| path.extension().is_some_and(|extension| extension == "md")) {
        let page = fs::read_to_string(&path).unwrap();
        let examples = examples(&page);
        if examples.is_empty() {
            continue;
        }
        let database = Database::create();
        let builder = BrokerBuilder::any().set("QUEEN_DURABLE", "on");
        let broker = builder.set("DATABASE_URL", database.url()).start();
        eventually("the broker is healthy", || {
            broker.plain_client().get("/health").json()["status"] == "healthy"
        });
        eventually("the broker is listed as the leader", || {
            broker.cluster_brokers().iter().any(|member| member["leads"][0] == 0)
        });
        count += examples.len();
        for _ in 0..runs_per_broker {
            match catch_unwind(AssertUnwindSafe(|| run_page(&path, &examples, &broker))) {
                Ok(differences) => failures.extend(differences),
                Err(panic) => {
                    print_activity(&broker, &database);
                    resume_unwind(panic);
                }
            }
        }
    }
    assert!(count > 0, "no examples found");
    assert!(failures.is_empty(), "{}", failures.join("\n\n"));
}

#[test]
#[ignore = "needs curl, python, node"]
fn examples_print_the_documented_output() {
    check_pages(1);
}

#[test]
#[ignore = "slow; needs curl, python, node"]
fn examples_can_run_twice() {
    check_pages(2);
}

#[test]
fn only_ellipses_and_whitespace_may_differ() {
    assert!(output_matches("a...b\n c...d", "a1bc2d"));
    for actual in ["0abcd", "abcd0", "acbd", ""] {
        assert!(!output_matches("a...b...c...d", actual), "{actual}");
    }
    assert!(!output_matches("a", "ab") && !output_matches("a...a", "a"));
}

//! Runs the examples of the README and `docs/` against a real broker.
//!
//! An example is a `js`, `python` or `rust` block, or an `sh` block that calls `curl`. The `text`
//! block after it is the expected output, in which `...` matches anything and whitespace is ignored.
//! Each page gets a new broker and database, and its shell examples share their variables.

#[allow(dead_code, unreachable_pub, clippy::print_stdout, reason = "a standalone program")]
mod rust_example;

use std::fs;
use std::path::Path;
use std::process::Command;

use crate::clients::scripts::{node, python};
use crate::support::{Broker, BrokerBuilder, Database, eventually};

const DOCUMENTED_URL: &str = "http://127.0.0.1:6632";
const DOCUMENTED_SESSION_URL: &str = "ws://127.0.0.1:6632";

/// Supplies the globals that Node.js lacks before version 22, and ends an example that hangs.
const JS_PRELUDE: &str = concat!(
    "import { createRequire } from 'node:module';",
    "const load = createRequire(process.argv[1]);",
    "globalThis.WebSocket ??= load('ws');",
    "globalThis.crypto ??= load('node:crypto').webcrypto;",
    "setTimeout(() => process.exit(1), 60_000).unref();\n",
);

struct Example<'a> {
    language: &'a str,
    code: &'a str,
    output: &'a str,
}

fn examples(page: &str) -> Vec<Example<'_>> {
    let fenced = page.split("```").skip(1).step_by(2);
    let mut blocks = fenced.map(|block| block.split_once('\n').expect("a code block"));
    let mut examples = Vec::new();
    while let Some((language, code)) = blocks.next() {
        let calls_curl = language == "sh" && code.contains("curl ");
        if ["js", "python", "rust"].contains(&language) || calls_curl {
            let Some(("text", output)) = blocks.next() else {
                panic!("this example needs a `text` block with its output:\n{code}");
            };
            examples.push(Example { language, code, output });
        }
    }
    examples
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

/// Returns the example's output, or `None` if a program is missing. `variables` is a script that
/// restores the shell's variables.
fn run(example: &Example<'_>, broker: &Broker, variables: &mut String) -> Option<String> {
    let code = example.code.replace(DOCUMENTED_URL, &broker.url());
    Some(match example.language {
        "rust" => {
            assert_eq!(example.code, include_str!("rust_example.rs"));
            let runtime = tokio::runtime::Runtime::new().unwrap();
            runtime.block_on(rust_example::round_trip(&broker.url())).unwrap().to_string()
        }
        "python" => interpret(&python()?, &["-c", &code]),
        "js" => {
            let url = broker.url().replacen("http", "ws", 1);
            let library = concat!(env!("CARGO_MANIFEST_DIR"), "/clients/javascript/index.js");
            let code = code.replace("from \"queen-rpc\"", &format!("from {library:?}"));
            let script = JS_PRELUDE.to_owned() + &code.replace(DOCUMENTED_SESSION_URL, &url);
            let package = concat!(env!("CARGO_MANIFEST_DIR"), "/clients/javascript/package.json");
            interpret(&node()?, &["--input-type=module", "--eval", &script, package])
        }
        _ if crate::support::is_missing("curl") => return None,
        _ => {
            let queen = concat!("queen() { '", env!("CARGO_BIN_EXE_queen"), "' \"$@\"; }");
            let script =
                format!("{queen}\nset -aeuo pipefail\n{variables}{code}printf '\\0'; export -p");
            let stdout = interpret(Path::new("bash"), &["-c", &script]);
            let (output, exports) = stdout.split_once('\0').expect("the script ran to its end");
            *variables = exports.to_owned();
            output.to_owned()
        }
    })
}

fn interpret(interpreter: &Path, arguments: &[&str]) -> String {
    let output = Command::new(interpreter)
        .args(arguments)
        // Keeps proxy settings from affecting the examples.
        .env_clear()
        .envs(std::env::var_os("PATH").map(|path| ("PATH", path)))
        .output()
        .expect("`bash tests/all.sh` installs the interpreters");
    assert!(output.status.success(), "{}\n{output:?}", arguments.join(" "));
    String::from_utf8(output.stdout).unwrap()
}

#[test]
fn examples_print_the_documented_output() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    let docs = fs::read_dir(root.join("docs")).unwrap();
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
        let mut variables = String::new();
        for example in examples {
            count += 1;
            let Some(actual) = run(&example, &broker, &mut variables) else { continue };
            let Example { code, output, .. } = example;
            if !output_matches(output, &actual) {
                failures.push(format!("{path:?}:\n{code}expected:\n{output}actual:\n{actual}"));
            }
        }
    }
    assert!(count > 0, "no examples found");
    assert!(failures.is_empty(), "{}", failures.join("\n\n"));
}

#[test]
fn only_ellipses_and_whitespace_may_differ() {
    assert!(output_matches("a...b\n c...d", "a1bc2d"));
    for actual in ["0abcd", "abcd0", "acbd", ""] {
        assert!(!output_matches("a...b...c...d", actual), "{actual}");
    }
    assert!(!output_matches("a", "ab") && !output_matches("a...a", "a"));
}

//! Runs the examples of each library.

use std::path::Path;
use std::process::Command;

use super::{Language, each_language};
use crate::support::BrokerBuilder;

const EXAMPLES: [(&str, &str); 3] = [
    ("request_reply", "2 + 3 = 5"),
    ("presence", "online: ada\njoined: bob\nleft: ada"),
    ("cache_invalidation", "cached: coffee"),
];

fn run(language: Language, name: &str, url: &str) -> String {
    let script = match language {
        Language::Python => Some(format!("clients/python/examples/{name}.py")),
        Language::Node => Some(format!("clients/javascript/examples/{name}.js")),
        Language::Rust => None,
    };
    let built = Path::new(env!("CARGO_BIN_EXE_queen")).with_file_name("examples").join(name);
    let mut command = language.interpreter().map_or_else(|| Command::new(built), Command::new);
    command.current_dir(env!("CARGO_MANIFEST_DIR")).args(script).arg(url).env("QUEEN_URL", url);
    let output = command.output().expect("`cargo test --no-run` builds the Rust examples");
    assert!(output.status.success(), "{output:?}");
    String::from_utf8(output.stdout).unwrap()
}

#[test]
#[ignore = "needs python, node"]
fn examples_print_the_expected_output() {
    each_language(|language| {
        let broker = BrokerBuilder::any().start();
        for (name, expected) in EXAMPLES {
            assert_eq!(run(language, name, &broker.url()).trim(), expected);
        }
        if matches!(language, Language::Rust) {
            assert_eq!(run(language, "jobs", &broker.url()), "resized cat.png\nresized dog.png\n");
        }
    });
}

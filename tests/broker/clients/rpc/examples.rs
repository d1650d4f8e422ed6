//! Runs the examples of each library.
#![allow(dead_code, clippy::print_stdout, reason = "standalone programs")]

#[path = "../../../../clients/rust/examples/cache_invalidation.rs"]
mod cache_invalidation;
#[path = "../../../../clients/rust/examples/presence.rs"]
mod presence;
#[path = "../../../../clients/rust/examples/request_reply.rs"]
mod request_reply;

use std::process::Command;

use super::{Language, each_language};
use crate::clients::scripts::{node, python};
use crate::support::BrokerBuilder;

const EXAMPLES: [(&str, &str); 3] = [
    ("request_reply", "2 + 3 = 5"),
    ("presence", "online: ada\njoined: bob\nleft: ada"),
    ("cache_invalidation", "cached: coffee"),
];

#[tokio::main]
async fn run(language: Language, name: &str, url: &str) -> String {
    let (interpreter, script) = match (language, name) {
        (Language::Python, _) => (python(), format!("clients/python/examples/{name}.py")),
        (Language::Node, _) => (node(), format!("clients/javascript/examples/{name}.js")),
        (Language::Rust, "request_reply") => return request_reply::run(url).await.unwrap(),
        (Language::Rust, "presence") => return presence::run(url).await.unwrap(),
        (Language::Rust, _) => return cache_invalidation::run(url).await.unwrap(),
    };
    let output = Command::new(interpreter)
        .current_dir(env!("CARGO_MANIFEST_DIR"))
        .args([&script, url])
        .output()
        .unwrap();
    assert!(output.status.success(), "{output:?}");
    String::from_utf8(output.stdout).unwrap()
}

#[test]
fn examples_print_the_expected_output() {
    each_language(|language| {
        let broker = BrokerBuilder::any().start();
        for (name, expected) in EXAMPLES {
            assert_eq!(run(language, name, &broker.url()).trim(), expected);
        }
    });
}

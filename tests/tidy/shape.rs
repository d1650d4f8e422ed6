//! Size limits for files and functions, and constructs that are restricted or forbidden.

use crate::assert_none;
use crate::source::{File, code_of, rust_files};

const FILE_LINES_MAX: usize = 800;
const FUNCTION_LINES_MAX: usize = 70;

/// The only files with unsafe code: SIMD intrinsics, and borrowing a raw file descriptor.
const UNSAFE_FILES: [&str; 2] = ["src/http/simd.rs", "src/runtime/stream.rs"];

/// Files that may sleep, because they poll with a deadline or simulate a slow peer.
const SLEEPING_FILES: &[&str] = &[
    // A handler of constant length.
    "bench/compare/clients/request_reply.rs",
    // `queen tail` polls for changed partitions.
    "src/cli/messages.rs",
    // Polls for the broker's first activity snapshot.
    "src/cli/activity.rs",
    // Sends at a fixed rate.
    "src/cli/bench/worker.rs",
    // Refreshes the screen periodically.
    "src/cli/top.rs",
    // Polls a child process, a signal flag and the progress of a backup.
    "src/cli/backup.rs",
    // Limits the time that a command takes to clean up after a signal.
    "src/cli/signals.rs",
    // The main thread polls for the end of the calls from before a stop signal.
    "src/server/lifecycle/drain.rs",
    // Waits for the first election during startup.
    "src/server/lifecycle/startup/cluster.rs",
    // A thread that samples metrics periodically.
    "src/server/monitoring/mod.rs",
    // Waits for the port during startup.
    "src/net/listener.rs",
    // Polls a process that is not our child.
    "src/postgres/embedded/deadline.rs",
    "tests/support/poll.rs",
    "tests/broker/network/server.rs",
    "tests/broker/network/timeouts.rs",
];

#[test]
fn no_file_is_too_long() {
    let long = |file: &File| {
        let lines = file.text.lines().count();
        (lines > FILE_LINES_MAX).then(|| format!("{}: {lines} lines", file.path))
    };
    let violations: Vec<String> = rust_files().into_iter().filter_map(long).collect();
    assert_none("a file has more than 800 lines", &violations);
}

/// Name, first line (from 1) and number of lines of every function that has a body.
fn functions(code: &str) -> Vec<(String, usize, usize)> {
    let mut found = Vec::new();
    for (at, _) in code.match_indices("fn ") {
        let before = code[..at].chars().next_back();
        if before.is_some_and(|c| c.is_alphanumeric() || c == '_') {
            continue;
        }
        let word = |c: &char| c.is_alphanumeric() || *c == '_';
        let name: String = code[at + 3..].chars().take_while(word).collect();
        if let Some(end) = body_end(&code[at..]).filter(|_| !name.is_empty()) {
            let lines = code[at..at + end].matches('\n').count() + 1;
            found.push((name, code[..at].matches('\n').count() + 1, lines));
        }
    }
    found
}

/// The end of a function's body, or `None` for a declaration.
fn body_end(code: &str) -> Option<usize> {
    let (mut depth, mut inside) = (0_i32, false);
    for (at, c) in code.char_indices() {
        match c {
            '(' | '[' => depth += 1,
            ')' | ']' => depth -= 1,
            '{' => {
                inside = true;
                depth += 1;
            }
            '}' => {
                depth -= 1;
                if inside && depth == 0 {
                    return Some(at);
                }
            }
            ';' if depth == 0 => return None,
            _ => {}
        }
    }
    None
}

#[test]
fn no_function_is_too_long() {
    let mut violations = Vec::new();
    for file in rust_files() {
        for (name, line, lines) in functions(file.code()) {
            if lines > FUNCTION_LINES_MAX {
                violations.push(format!("{}:{line}: {name} has {lines} lines", file.path));
            }
        }
    }
    assert_none("a function has more than 70 lines", &violations);
}

fn occurrences(word: &str, allowed: &[&str]) -> Vec<String> {
    let is_word = |text: &str, at: usize| {
        let edge = |c: Option<char>| !c.is_some_and(|c| c.is_alphanumeric() || c == '_');
        edge(text[..at].chars().next_back()) && edge(text[at + word.len()..].chars().next())
    };
    let mut violations = Vec::new();
    for file in rust_files() {
        if allowed.contains(&file.path.as_str()) || !file.code().contains(word) {
            continue;
        }
        for (number, line) in file.code().lines().enumerate() {
            if line.match_indices(word).any(|(at, _)| is_word(line, at)) {
                violations.push(format!("{}:{}", file.path, number + 1));
            }
        }
    }
    violations
}

#[test]
fn unsafe_code_is_confined() {
    assert_none("unsafe code outside the listed files", &occurrences("unsafe", &UNSAFE_FILES));
    for path in UNSAFE_FILES {
        let file = rust_files().into_iter().find(|file| file.path == path);
        let used = file.is_some_and(|file| file.code().contains("unsafe"));
        assert!(used, "remove {path} from UNSAFE_FILES");
    }
}

#[test]
fn code_does_not_sleep() {
    let violations = occurrences("thread::sleep", SLEEPING_FILES);
    assert_none("poll with a deadline instead of sleeping", &violations);
}

#[test]
fn statements_are_plain() {
    let mut violations = Vec::new();
    for file in rust_files().into_iter().filter(|file| file.path.starts_with("src/")) {
        for (number, line) in file.code().lines().enumerate() {
            if line.trim_start().starts_with("true =>") || line.contains("return drop(") {
                violations.push(format!("{}:{}", file.path, number + 1));
            }
        }
    }
    assert_none("use `if` instead of `match` on a bool, and no `return drop(...)`", &violations);
}

#[test]
fn no_stubs() {
    for word in ["todo!", "unimplemented!", "dbg!"] {
        let violations: Vec<String> = occurrences(word.trim_end_matches('!'), &[])
            .into_iter()
            .filter(|location| line_at(location).contains(word))
            .collect();
        assert_none(word, &violations);
    }
}

fn line_at(location: &str) -> String {
    let (path, number) = location.rsplit_once(':').expect("a location");
    let number: usize = number.parse().expect("a number");
    let file = rust_files().into_iter().find(|file| file.path == path);
    let code = file.expect("a file").code();
    code.lines().nth(number - 1).expect("a line").to_owned()
}

#[test]
fn source_files_have_module_docs() {
    let undocumented = |file: &&File| {
        let is_source = file.path.starts_with("src/") && !file.path.ends_with("_test.rs");
        is_source && !file.text.starts_with("//! ")
    };
    let violations: Vec<String> =
        rust_files().into_iter().filter(undocumented).map(|file| file.path.clone()).collect();
    assert_none("a file does not begin with //!", &violations);
}

/// A module with submodules is a folder with `mod.rs`, and no file is loaded from elsewhere.
#[test]
fn module_files_follow_one_convention() {
    let files = rust_files();
    let deviates = |file: &&File| {
        let folder = format!("{}/", file.path.trim_end_matches(".rs"));
        file.code().contains("#[path") || files.iter().any(|other| other.path.starts_with(&folder))
    };
    let violations =
        Vec::from_iter(files.iter().copied().filter(deviates).map(|file| file.path.clone()));
    assert_none("a file has #[path], or should be a mod.rs", &violations);
}

#[test]
fn functions_are_measured() {
    let code = code_of(
        "fn a(x: [u8; 4]) -> u8 {\n    match x {\n        _ => 1,\n    }\n}\n\ntrait T {\n    fn b();\n    \
         fn c() {}\n}\nlet f: fn(u8) = d;\n",
    );
    let expected = [("a".to_owned(), 1, 5), ("c".to_owned(), 9, 1)];
    assert_eq!(functions(&code), expected);
}

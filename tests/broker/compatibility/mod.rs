//! Compares the encodings that other releases depend on with those in `encodings.txt`.
//!
//! Each line of that file is `NAME = ENCODING`. With `UPDATE_DOCS=1`, new names are appended to it.

mod json;
mod peers;
mod sessions;
mod variants;

use std::collections::BTreeMap;
use std::{env, fs};

use regex::Regex;

const FIXTURE: &str =
    concat!(env!("CARGO_MANIFEST_DIR"), "/tests/broker/compatibility/encodings.txt");

/// The encodings of this build, by name.
#[derive(Default)]
struct Encodings(BTreeMap<String, String>);

impl Encodings {
    fn add(&mut self, name: String, encoding: String) {
        assert!(!self.0.contains_key(&name), "{name} has two samples");
        self.0.insert(name, encoding);
    }
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

/// The `u8` constants in Rust source code.
fn byte_constants(source: &str) -> Vec<(String, u8)> {
    let pattern = Regex::new(r"const (\w+): u8 = (.+);").unwrap();
    let found = pattern.captures_iter(source).map(|it| (it[1].to_owned(), it[2].parse().unwrap()));
    let constants = Vec::from_iter(found);
    assert!(!constants.is_empty(), "the constants have moved");
    constants
}

#[test]
fn encodings_are_only_appended() {
    let mut encodings = Encodings::default();
    peers::frames(&mut encodings);
    peers::messages(&mut encodings);
    peers::requests(&mut encodings);
    peers::spool_replay(&mut encodings);
    peers::placement(&mut encodings);
    sessions::control_frames(&mut encodings);
    sessions::data_frames(&mut encodings);

    let fixture = fs::read_to_string(FIXTURE).unwrap();
    let mut changes = String::new();
    for line in fixture.lines() {
        let (name, recorded) = line.split_once(" = ").expect("NAME = ENCODING");
        let current = encodings.0.remove(name).unwrap_or_else(|| "removed".to_owned());
        if current != recorded {
            changes += &format!("{name}\n  was {recorded}\n  is  {current}\n");
        }
    }
    assert!(
        changes.is_empty(),
        "these changes break rolling upgrades; see \"Compatibility\" in \
         docs/internals/contributing.md\n{changes}"
    );

    let added: String = encodings.0.iter().map(|(name, it)| format!("{name} = {it}\n")).collect();
    if env::var_os("UPDATE_DOCS").is_some() {
        fs::write(FIXTURE, fixture + &added).unwrap();
    } else {
        assert!(
            added.is_empty(),
            "make sure that no older peer gets these, and record them with UPDATE_DOCS=1\n{added}"
        );
    }
}

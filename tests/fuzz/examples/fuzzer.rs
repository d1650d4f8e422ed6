//! Runs the target named in `FUZZ_TARGET` under libFuzzer, after writing its seeds to `FUZZ_CORPUS`.
#![no_main]

use std::sync::LazyLock;
use std::{env, fs};

use queen_fuzz::Target;

static TARGET: LazyLock<Target> =
    LazyLock::new(|| Target::named(&env::var("FUZZ_TARGET").expect("FUZZ_TARGET is set")));

fn write_seeds() {
    let Ok(corpus) = env::var("FUZZ_CORPUS") else {
        return;
    };
    for (index, seed) in TARGET.seeds().enumerate() {
        fs::write(format!("{corpus}/seed-{index}"), seed).expect("the corpus is writable");
    }
}

libfuzzer_sys::fuzz_target!(init: write_seeds(), |data: &[u8]| TARGET.run(data));

//! Microbenchmarks, without sockets: `cargo bench --bench micro [FILTER]`.

mod harness;
mod head_parser;
mod heads;
mod shard;

use criterion::Criterion;

fn main() {
    let mut criterion = Criterion::default().configure_from_args();
    head_parser::run(&mut criterion);
    shard::run(&mut criterion);
    criterion.final_summary();
}

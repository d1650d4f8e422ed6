//! `queen-loadtest`: the load generator and benchmark suites (docs/contributing.md).

mod commands;

use std::process::ExitCode;

use clap::Parser;

use commands::{cluster, compare, durable, memory, null_responder, overload, peers, run};

/// The broker's allocator, so that the null responder is a fair baseline.
#[global_allocator]
static ALLOCATOR: tikv_jemallocator::Jemalloc = tikv_jemallocator::Jemalloc;

/// Load generator and benchmarks for queen. Exits with status 1 on an error or a missed goal.
#[derive(Parser)]
enum Command {
    /// Run one scenario against a running broker and print throughput and latency.
    Run(run::Options),
    /// Compare the broker with the null responder, or compare I/O drivers, or TLS with plain HTTP.
    Compare(compare::Options),
    /// Compare the broker with Redis and NATS.
    Peers(peers::Options),
    /// Measure forwarding between two brokers, and compare it with a NATS cluster.
    Cluster(cluster::Options),
    /// Measure the memory cost of inboxes, long polls and bursts.
    Memory(memory::Options),
    /// Offer a shard several times its capacity.
    Overload(overload::Options),
    /// Compare durable queues with plain PostgreSQL.
    Durable(durable::Options),
    /// Compare durable pushes with JetStream.
    Jetstream(durable::jetstream::Options),
    /// Serve a constant 201 response on the broker's HTTP stack.
    NullResponder(null_responder::Options),
}

fn main() -> ExitCode {
    let result = match Command::parse() {
        Command::Run(options) => run::run(&options),
        Command::Compare(options) => compare::run(&options),
        Command::Peers(options) => peers::run(&options),
        Command::Cluster(options) => cluster::run(&options),
        Command::Memory(options) => memory::run(&options),
        Command::Overload(options) => overload::run(&options),
        Command::Durable(options) => durable::run(&options),
        Command::Jetstream(options) => durable::jetstream::run(&options),
        Command::NullResponder(options) => null_responder::run(&options),
    };
    let failures = result.unwrap_or_else(|error| vec![error.to_string()]);
    for failure in &failures {
        eprintln!("queen-loadtest: {failure}");
    }
    ExitCode::from(u8::from(!failures.is_empty()))
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory;

    #[test]
    fn command_line_definition_is_valid() {
        super::Command::command().debug_assert();
    }
}

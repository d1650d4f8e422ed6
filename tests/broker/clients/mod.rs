//! Tests of the unmodified published SDKs and of the libraries in `clients/`. Rust runs in this
//! process; Python and JavaScript run as child processes.

mod buffered_push;
mod cli;
mod cli_backup;
mod cli_bench;
mod cli_calls;
mod cli_input;
mod cli_kills;
mod cli_limits;
mod cli_operations;
mod cli_options;
mod cli_pop;
mod cli_tokens;
mod cli_versions;
mod connections;
mod docs;
mod http_bridge;
mod lifecycle;
mod request_reply;
mod rpc;
pub(crate) mod scripts;
mod unix_socket;

use crate::support::{Broker, BrokerBuilder, Setup, shared};
use queen_mq::{Config, Ephemeral, Queen};

fn connect(broker: &Broker) -> Queen {
    Queen::connect(Config::new(broker.url())).expect("the client accepts the URL")
}

fn ephemeral(broker: &Broker) -> Ephemeral {
    connect(broker).ephemeral()
}

/// The shared broker of each setup.
fn brokers() -> Vec<std::sync::Arc<Broker>> {
    let setups = Setup::all().iter();
    setups.map(|&setup| shared(BrokerBuilder::new(setup))).collect()
}

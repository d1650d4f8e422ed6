//! The `null-responder` subcommand: the broker's runtime and HTTP stack on one core, returning a
//! constant response. It is the baseline of `compare`.

use std::io;
use std::net::{IpAddr, SocketAddr};

use bytes::{BufMut, BytesMut};
use queen_http::{ParseError, ResponseHead, ResponseStyle, write_response};
use queen_loadtest::LoadError;
use queen_net::listener::{ConnectionCount, bind, listen, probe};
use queen_net::{CallOutcome, Connections, Request, Service, Settings};
use queen_runtime::{self as runtime, IoChoice};
use queen_types::RequestId;
use queen_types::limits;

#[derive(clap::Args)]
pub(crate) struct Options {
    /// Port to listen on.
    #[arg(long, env = "PORT", default_value_t = 6632)]
    port: u16,
    /// Address to listen on.
    #[arg(long, env = "QUEEN_BIND_ADDR", default_value = "127.0.0.1")]
    bind_addr: IpAddr,
    /// I/O driver: auto, uring or epoll.
    #[arg(long, env = "QUEEN_IO", default_value = "auto")]
    io: IoChoice,
}

const SETTINGS: Settings = Settings {
    max_body_bytes: 64 * 1024 * 1024,
    min_transfer_bytes_per_s: 65_536,
    head_timeout_ms: 10_000,
    idle_timeout_ms: 75_000,
    max_connections: usize::MAX,
    connection_buffer_bytes: usize::MAX,
};

/// Serves until the process is killed.
pub(crate) fn run(options: &Options) -> Result<Vec<String>, LoadError> {
    // Lets bench/profile.sh distinguish this process from the generator.
    rustix::thread::set_name(c"null-responder").map_err(io::Error::from)?;
    serve(options).map_err(|error| LoadError::other(error.to_string()))?;
    Ok(Vec::new())
}

fn serve(options: &Options) -> Result<(), Box<dyn std::error::Error>> {
    let address = SocketAddr::new(options.bind_addr, options.port);
    probe(address)?;
    let socket = bind(address, limits::LISTEN_BACKLOG)?;
    let result = runtime::run(options.io, |choice| {
        eprintln!(
            "null-responder: listening on {address} with {} ({})",
            choice.driver, choice.reason
        );
        async move {
            let connections = Connections::new(0, SETTINGS, Default::default(), |_| NullResponder);
            listen(socket, &connections, &ConnectionCount::new(), None)?;
            connections.drained().await;
            Ok::<(), io::Error>(())
        }
    });
    Ok(result??)
}

struct NullResponder;

impl NullResponder {
    fn respond(status: u16, style: ResponseStyle, out: &mut BytesMut) {
        let head = ResponseHead::new(status, "application/json", style);
        write_response(out, &head, |out| out.put_slice(b"{\"pushed\":1,\"expiresAt\":null}"));
    }
}

impl Service for NullResponder {
    type Delivery = ();
    type StreamState = ();

    fn call(&self, request: &Request<'_>, _: RequestId, out: &mut BytesMut) -> CallOutcome<(), ()> {
        NullResponder::respond(201, request.style, out);
        CallOutcome::Responded(None)
    }

    fn write_next_chunk(&self, (): &mut (), _: &mut BytesMut) -> bool {
        false
    }

    fn cancel(&self, _: RequestId) {}

    fn on_half_close(&self, _: RequestId) {}

    fn requeue(&self, (): ()) {}

    fn write_error(&self, error: &ParseError, style: ResponseStyle, out: &mut BytesMut) {
        NullResponder::respond(error.status, style, out);
    }
}

//! The thread of one shard core. It runs tasks that accept connections, process deadlines and
//! receive frames from the mesh (the channels between threads), and drains requests at shutdown.

use std::io;
use std::os::unix::net::UnixStream;
use std::sync::Arc;
use std::sync::mpsc::Sender;

use super::drain::Drain;
use crate::request::event_loop::{run_mesh, run_timer};
use crate::request::handler::{HandlerParts, RequestHandler};
use crate::request::offload::OffloadThreads;
use crate::status::Database;
use queen_net::listener::{Listeners, listen};
use queen_net::{Balancer, Connections, Settings};
use queen_runtime::{self as runtime, IoChoice, RuntimeError, WakeReader, WakeReceiver};
use queen_tls::ServerTls;
use queen_types::BufferBudgets;

/// The arguments of [`run`].
pub(crate) struct CoreParts {
    pub(crate) io: IoChoice,
    /// The CPU to pin the thread to, if any.
    pub(crate) pin: Option<usize>,
    pub(crate) listeners: Listeners,
    /// Becomes readable or is closed at the stop signal.
    pub(crate) stop: UnixStream,
    pub(crate) settings: Settings,
    pub(crate) budgets: BufferBudgets,
    pub(crate) tls: Option<Arc<ServerTls>>,
    /// This core's part of [`Balancer::for_cores`].
    pub(crate) balancer: (Balancer, UnixStream),
    pub(crate) handler: HandlerParts,
    /// Other threads write to this socket to wake the core.
    pub(crate) wake_socket: UnixStream,
    pub(crate) drain: Arc<Drain>,
}

/// Why a core failed to start.
#[derive(Debug, thiserror::Error)]
pub(crate) enum CoreError {
    #[error(transparent)]
    Runtime(#[from] RuntimeError),
    #[error("failed to register a socket with the I/O driver: {0}")]
    Descriptor(#[from] io::Error),
    #[error("failed to start an offload thread: {0}")]
    Offload(io::Error),
}

/// Runs a core on the calling thread until shutdown has been requested and all cores have drained.
/// Sends on `started` once the core accepts connections.
///
/// # Errors
/// The I/O driver is unavailable, or a socket cannot be registered with it.
pub(crate) fn run(parts: CoreParts, started: Sender<()>) -> Result<(), CoreError> {
    let io = parts.io;
    let core = parts.handler.core_id;
    // Started before pinning, so that they can run on other CPUs.
    let offload = OffloadThreads::start(core).map_err(CoreError::Offload)?;
    queen_affinity::pin_current_thread(parts.pin.as_slice());
    let counters = parts.handler.metrics.core(usize::from(core));
    counters.register_current_thread();
    runtime::run(io, |choice| {
        if core == 0 {
            tracing::info!(driver = %choice.driver, reason = choice.reason, "starting the shards");
        }
        serve(parts, offload, started)
    })?
}

async fn serve(
    parts: CoreParts,
    offload: OffloadThreads,
    started: Sender<()>,
) -> Result<(), CoreError> {
    let CoreParts {
        io: _,
        pin: _,
        listeners,
        stop,
        settings,
        budgets,
        tls,
        balancer,
        handler,
        wake_socket,
        drain,
    } = parts;
    let stop = WakeReceiver::new(stop)?;
    let wake_socket = WakeReader::new(wake_socket)?;
    let connections = Connections::new(handler.core_id, settings, budgets, |connections| {
        RequestHandler::new(handler, offload, connections)
    });
    listen(listeners, &connections, balancer, tls)?;
    if connections.service().status.get().database != Database::Off {
        connections
            .service()
            .leader_clients
            .iter()
            .try_for_each(|leader_client| leader_client.start())?;
        connections.service().owner_client.start()?;
    }
    let for_timer = connections.clone();
    runtime::spawn(async move { run_timer(for_timer.service()).await });
    let for_sessions = connections.clone();
    runtime::spawn(async move {
        let handler = for_sessions.service();
        handler.sessions.deliver(handler).await;
    });
    let for_mesh = connections.clone();
    runtime::spawn(async move { run_mesh(for_mesh.service(), wake_socket).await });
    // The receiver waits for the channel to close, and is gone only if startup has failed.
    let _ = started.send(());
    drop(started);
    let turns_us = &connections.service().counters.turns_us;
    let stopped = async move { stop.wait().await.expect("stop socket failed") };
    runtime::measure_turns(stopped, |length_us| turns_us.record(length_us, 1)).await;
    drain.run(connections.service()).await;
    Ok(())
}

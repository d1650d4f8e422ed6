//! The order in which a shard core shuts down. `core_thread` calls this.
//!
//! A call outlives its request: the reply may come from any broker, including one that joins
//! meanwhile. The listener and the peer links therefore stay open until the calls of all cores have
//! ended. By then the heartbeat thread has given the queues to the other brokers.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use crate::request::handler::RequestHandler;
use queen_runtime as runtime;
use queen_types::{MonoTime, limits};

const POLL_INTERVAL: Duration = Duration::from_millis(1);

/// When the last responses from other brokers are given up. Leaves time to leave the cluster.
const LINKS_END_MS: u64 = limits::SHUTDOWN_MS_MAX - 2_000;

/// The steps of shutdown that all cores finish together.
pub(crate) struct Drain {
    calls_ended: Barrier,
    connections_closed: Barrier,
    input_ended: Barrier,
    links_closed: Barrier,
}

impl Drain {
    pub(crate) fn new(cores: usize) -> Drain {
        let barrier = || Barrier { missing: AtomicUsize::new(cores) };
        Drain {
            calls_ended: barrier(),
            connections_closed: barrier(),
            input_ended: barrier(),
            links_closed: barrier(),
        }
    }

    /// Shuts down one core. Returns when no other core needs its shard.
    pub(crate) async fn run(&self, handler: &RequestHandler) {
        let RequestHandler { connections, sessions, calls, inbound, owner_client, .. } = handler;
        let calls_end = runtime::now().after_ms(limits::DRAIN_SESSION_MS);
        let links_end = runtime::now().after_ms(LINKS_END_MS);

        connections.begin_stop();
        calls.stop(calls_end);
        sessions.stop(handler);
        inbound.stop();
        handler.end_long_polls();
        let has_calls = || calls.has_calls_from_before_stop() || handler.has_running_calls();
        wait_until(calls_end, || sessions.is_empty() && !has_calls()).await;
        self.calls_ended.wait(calls_end).await;

        // The HTTP calls that have arrived meanwhile still receive replies over the existing links.
        connections.stop();
        wait_until(calls_end, || connections.is_empty()).await;
        calls.abort(handler);
        self.connections_closed.wait(calls_end).await;

        handler.links.stop();
        inbound.close().await;
        connections.drained().await;
        sessions.drained().await;
        self.input_ended.wait(MonoTime::NEVER).await;

        owner_client.close(links_end).await;
        self.links_closed.wait(MonoTime::NEVER).await;
    }
}

/// Lets each core wait for the others without blocking its event loop. It is used once.
struct Barrier {
    missing: AtomicUsize,
}

impl Barrier {
    async fn wait(&self, deadline: MonoTime) {
        self.missing.fetch_sub(1, Ordering::SeqCst);
        wait_until(deadline, || self.missing.load(Ordering::SeqCst) == 0).await;
    }
}

async fn wait_until(deadline: MonoTime, is_done: impl Fn() -> bool) {
    while !is_done() && runtime::now() < deadline {
        runtime::sleep(POLL_INTERVAL).await;
    }
}

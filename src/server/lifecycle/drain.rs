//! The order in which a shard core shuts down. `core_thread` calls this.
//!
//! A broker without peers has no successor for its clients, so it first keeps serving until its
//! [`StopGate`] has drained the calls. Shutdown begins then.
//!
//! A call outlives its request: the reply may come from any broker, including one that joins
//! meanwhile. The listener and the peer links therefore stay open until the calls of all cores have
//! ended. By then the heartbeat thread has given the queues to the other brokers. Requests are
//! forwarded as usual for as long as the listener is open, and long polls wait as usual.
//!
//! Only calls get the whole drain timeout. Clients without one get [`limits::DRAIN_IDLE_MS`].

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, Once, OnceLock};
use std::thread;
use std::time::Duration;

use crate::core::ShardCore;
use crate::request::calls::StopDeadlines;
use crate::request::handler::RequestHandler;
use crate::status::StopProgress;
use queen_messaging::StopGate;
use queen_metrics::lock;
use queen_runtime as runtime;
use queen_types::{MonoTime, ShutdownToken, limits};

const POLL_INTERVAL: Duration = Duration::from_millis(1);

/// When the last responses from other brokers are given up. Leaves time to leave the cluster.
const LINKS_LIMIT: Duration = Duration::from_millis(limits::SHUTDOWN_MS_MAX - 2_000);

/// How long the leader has to respond to a long poll that it was asked to end.
const LAST_POLL_MS: u64 = 2_000;

/// The steps of shutdown that all cores finish together.
pub(crate) struct Drain {
    cores: usize,
    timeout_ms: u64,
    shutdown: Arc<ShutdownToken>,
    /// Set by the first core that sees the signal.
    gate: OnceLock<Arc<Mutex<StopGate>>>,
    wait_logged: Once,
    calls_ended: Barrier,
    connections_closed: Barrier,
    input_ended: Barrier,
    links_closed: Barrier,
}

impl Drain {
    pub(crate) fn new(cores: usize, timeout_ms: u64, shutdown: Arc<ShutdownToken>) -> Drain {
        let barrier = || Barrier { missing: AtomicUsize::new(cores) };
        Drain {
            cores,
            timeout_ms,
            shutdown,
            gate: OnceLock::new(),
            wait_logged: Once::new(),
            calls_ended: barrier(),
            connections_closed: barrier(),
            input_ended: barrier(),
            links_closed: barrier(),
        }
    }

    /// Blocks the main thread while the broker should keep serving after the signal.
    pub(crate) fn wait_for_calls(&self, progress: &StopProgress, has_peers: impl Fn() -> bool) {
        let deadline = runtime::now().after_ms(self.timeout_ms);
        let is_drained = || self.gate.get().is_some_and(|gate| lock(gate).advance(runtime::now()));
        while !is_drained() && !has_peers() && runtime::now() < deadline {
            progress.set_calls(self.gate.get().map_or(0, |gate| lock(gate).call_count()));
            #[expect(clippy::disallowed_methods, reason = "polls for the end of the calls")]
            thread::sleep(POLL_INTERVAL);
        }
        progress.set_calls(0);
    }

    /// The longest timeout of a short call.
    fn margin_ms(&self) -> u64 {
        limits::DRAIN_IDLE_MS.min(self.timeout_ms / 2)
    }

    /// Call this at the signal. Shuts down one core once the [`ShutdownToken`] is cancelled, and
    /// returns when no other core needs its shard.
    pub(crate) async fn run(&self, handler: &RequestHandler) {
        let RequestHandler {
            connections, sessions, calls, inbound, owner_client, event_loop, ..
        } = handler;
        let calls_end = runtime::now().after_ms(self.timeout_ms);
        let any_call = runtime::now().after_ms(self.margin_ms());
        self.serve_until_shutdown(handler).await;

        connections.begin_stop();
        calls.stop(StopDeadlines { any_call, drain: calls_end });
        sessions.stop(calls_end);
        inbound.stop();
        handler.with_core(ShardCore::stop);
        let has_calls =
            || event_loop.core().messaging_ref().has_running_calls() || sessions.have_calls();
        let has_accepted_calls = || calls.has_calls_from_before_stop() || has_calls();
        self.wait_for_clients(calls_end, has_accepted_calls, || sessions.is_empty()).await;
        self.calls_ended.wait(calls_end).await;

        // The HTTP calls that have arrived meanwhile still receive replies over the existing links.
        connections.stop();
        self.end_forwarded_long_polls(handler).await;
        let has_any_calls = || !calls.is_empty() || has_calls();
        self.wait_for_clients(calls_end, has_any_calls, || connections.is_empty()).await;
        calls.abort(handler);
        connections.limit_writes();
        self.connections_closed.wait(calls_end).await;

        handler.links.stop();
        inbound.close().await;
        connections.drained().await;
        sessions.drained().await;
        self.input_ended.wait(MonoTime::NEVER).await;

        let time_left_ms = self.shutdown.remaining(LINKS_LIMIT).as_millis() as u64;
        owner_client.close(runtime::now().after_ms(time_left_ms)).await;
        self.links_closed.wait(MonoTime::NEVER).await;
    }

    async fn serve_until_shutdown(&self, handler: &RequestHandler) {
        let signal = runtime::now();
        let gate = self.gate.get_or_init(|| {
            // The margin lets the last short calls finish even if an earlier call does not.
            let end = signal.after_ms(self.timeout_ms - self.margin_ms());
            Arc::new(Mutex::new(StopGate::new(self.cores, signal, end, self.margin_ms())))
        });
        if !handler.calls.is_empty() || handler.sessions.have_calls() {
            self.log_wait();
        }

        let has_peers = || handler.registry.placement().peers().next().is_some();
        while !self.shutdown.is_cancelled() {
            if !has_peers() {
                handler.with_messaging(|messaging, _| messaging.apply_stop_gate(gate));
            }
            runtime::sleep(POLL_INTERVAL).await;
        }
        if has_peers() {
            handler.with_messaging(|messaging, _| messaging.remove_stop_gate());
        }
    }

    async fn end_forwarded_long_polls(&self, handler: &RequestHandler) {
        handler.end_relayed_long_polls();
        let leader_clients = &handler.leader_clients;
        leader_clients.iter().for_each(|it| it.stop());
        let has_polls = || leader_clients.iter().any(|it| it.has_long_polls());
        self.wait_for_clients(runtime::now().after_ms(LAST_POLL_MS), has_polls, || true).await;
        leader_clients.iter().for_each(|it| it.abort_long_polls());
    }

    fn log_wait(&self) {
        self.wait_logged.call_once(|| {
            tracing::info!(
                "waiting up to {:?} for the calls in progress; press Ctrl-C to exit at once",
                Duration::from_millis(self.timeout_ms)
            );
        });
    }

    /// Waits until no call is left, and the clients have either left or had their time for that.
    /// The later steps of shutdown keep their time, however long the calls take.
    async fn wait_for_clients(
        &self,
        deadline: MonoTime,
        has_calls: impl Fn() -> bool,
        have_left: impl Fn() -> bool,
    ) {
        let idle_limit = Duration::from_millis(limits::DRAIN_IDLE_MS);
        let is_done = || {
            if has_calls() {
                self.shutdown.extend(idle_limit);
                return false;
            }
            have_left() || self.shutdown.elapsed() >= idle_limit
        };
        wait_until(deadline, is_done).await;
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

//! Runs a single-core test server on a background thread.

use std::io::Write;
use std::net::SocketAddr;
use std::os::unix::net::UnixStream;
use std::sync::mpsc;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use queen_net::{Balancer, Connections, Settings, listener};
use queen_runtime::{self as runtime, IoChoice, RuntimeError, WakeReceiver};

use super::client::Client;
use super::service::{Events, Log, TestService};

/// Generous enough for a heavily loaded machine.
pub(crate) const TEST_TIMEOUT: Duration = Duration::from_secs(20);

/// A server timeout that tests wait out, but that does not expire between two steps of a test.
pub(crate) const SHORT_TIMEOUT_MS: u64 = 1_500;

pub(crate) const SETTINGS: Settings = Settings {
    max_body_bytes: 8 * 1024 * 1024,
    min_transfer_bytes_per_s: 65_536,
    head_timeout_ms: 60_000,
    idle_timeout_ms: 60_000,
    max_connections: 1_000,
    socket_buffer_bytes: None,
    connection_buffer_bytes: 512 << 20,
};

/// A running core; stops when dropped.
pub(crate) struct Server {
    pub(crate) address: SocketAddr,
    pub(crate) log: Log,
    control: UnixStream,
    snapshots: mpsc::Receiver<Events>,
    thread: Option<JoinHandle<()>>,
}

const DRIVERS: &[(&str, IoChoice)] = &[
    ("uring", IoChoice::Uring),
    ("epoll", IoChoice::Epoll),
    #[cfg(feature = "glommio")]
    ("glommio", IoChoice::Glommio),
];

/// Runs `test` on each driver, or only on `QUEEN_TEST_IO` if set. Unavailable drivers are reported
/// and skipped.
pub(crate) fn on_each_driver(settings: Settings, test: impl Fn(&Server)) {
    let selected = std::env::var("QUEEN_TEST_IO").ok();
    let is_wanted = |name: &str| selected.as_deref().is_none_or(|selected| selected == name);
    let wanted: Vec<_> = DRIVERS.iter().filter(|(name, _)| is_wanted(name)).collect();
    assert!(!wanted.is_empty(), "no driver to test on: {selected:?}");
    for &&(_, io) in &wanted {
        match Server::start(io, settings) {
            Ok(server) => {
                eprintln!("on {io:?}");
                test(&server);
            }
            Err(err) => eprintln!("{io:?} did not run: {err}"),
        }
    }
}

impl Server {
    fn start(io: IoChoice, settings: Settings) -> Result<Server, RuntimeError> {
        let socket = listener::bind("127.0.0.1:0".parse().unwrap(), 512, 1).unwrap().remove(0);
        let address = socket.local_addr().unwrap();
        let (control, control_peer) = UnixStream::pair().unwrap();
        let log = Log::default();
        let core_log = log.clone();
        let (started, start) = mpsc::channel();
        let (snapshot_sender, snapshots) = mpsc::channel();
        let thread = std::thread::spawn(move || {
            let ready = started.clone();
            let result = runtime::run(io, |_| async move {
                let connections = Connections::new(0, settings, Default::default(), |registry| {
                    TestService::new(registry, core_log.clone())
                });
                let balancer = Balancer::for_cores(1).unwrap().remove(0);
                let count = balancer.0.total();
                let listeners = listener::Listeners { tcp: socket, unix: None };
                listener::listen(listeners, &connections, balancer, None).unwrap();
                let control = WakeReceiver::new(control_peer).unwrap();
                ready.send(Ok(())).unwrap();
                // A byte requests a snapshot of the log; EOF starts shutdown.
                while control.wait().await.unwrap() > 0 {
                    core_log.update(|events| events.open = count.get());
                    snapshot_sender.send(core_log.get()).unwrap();
                }
                connections.stop();
                connections.limit_writes();
                connections.service().release_all();
                connections.drained().await;
                assert_eq!(count.get(), 0);
            });
            if let Err(err) = result {
                started.send(Err(err)).unwrap();
            }
        });
        start.recv().unwrap()?;
        Ok(Server { address, log, control, snapshots, thread: Some(thread) })
    }

    pub(crate) fn client(&self) -> Client {
        Client::connect(self.address)
    }

    /// Polls the event log until `expected` returns true. The core copies the log between tasks, so
    /// `expected` sees neither a partial update nor an outdated connection count.
    pub(crate) fn wait_until(&self, description: &str, expected: impl Fn(&Events) -> bool) {
        let end = Instant::now() + TEST_TIMEOUT;
        loop {
            (&self.control).write_all(b"?").unwrap();
            let events = self.snapshots.recv_timeout(TEST_TIMEOUT).unwrap();
            if expected(&events) {
                return;
            }
            assert!(Instant::now() < end, "timed out waiting until {description}: {events:?}");
            #[expect(clippy::disallowed_methods, reason = "simulates a slow peer")]
            std::thread::sleep(Duration::from_millis(2));
        }
    }

    /// Starts shutdown without waiting for it.
    pub(crate) fn begin_stop(&self) {
        self.control.shutdown(std::net::Shutdown::Both).unwrap();
    }

    /// Shuts down and joins the thread.
    pub(crate) fn stop(&mut self) {
        let _ = self.control.shutdown(std::net::Shutdown::Both);
        if let Some(thread) = self.thread.take() {
            thread.join().unwrap();
        }
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        if !std::thread::panicking() {
            self.stop();
        }
    }
}

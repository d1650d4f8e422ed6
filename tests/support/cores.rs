//! A connection pool keyed by the broker core that serves each connection. A client cannot choose
//! the core, so the pool opens connections until it gets the right one, identifying each through the
//! per-core request counters.

use std::net::SocketAddr;
use std::sync::{Arc, Mutex};

use super::client::Client;
use super::queue::metrics_sample;

/// Pipelined requests per probe; few enough to be served in one event loop iteration, unless the
/// broker has authentication enabled.
const BURST: usize = 40;

/// With 64 cores, this many attempts miss a given core about once in 10^12 runs.
const MAX_ATTEMPTS: usize = 2_000;

#[derive(Debug)]
pub struct CorePool {
    address: SocketAddr,
    idle: Vec<Mutex<Vec<Client>>>,
    /// Held during a probe, whose burst could be mistaken for that of another.
    probing: Mutex<()>,
}

impl CorePool {
    pub fn new(address: SocketAddr, shards: u16) -> Arc<CorePool> {
        let idle = (0..shards).map(|_| Mutex::default()).collect();
        Arc::new(CorePool { address, idle, probing: Mutex::default() })
    }

    pub fn count(&self) -> usize {
        self.idle.len()
    }

    #[track_caller]
    pub fn take(&self, core: usize) -> Client {
        if self.count() == 1 {
            return Client::connect(self.address);
        }
        if let Some(client) = self.take_idle(core) {
            return client;
        }
        // One turn must suffice, because the wait for it is long on a busy machine.
        let _probing = self.probing.lock();
        for _ in 0..MAX_ATTEMPTS {
            if let Some(client) = self.take_idle(core) {
                return client;
            }
            let mut client = Client::connect(self.address);
            let assigned = core_of(&mut client, self.count());
            if assigned == core && client.is_reusable() {
                return client;
            }
            self.put(assigned, client);
        }
        panic!("no connection was assigned to core {core}");
    }

    /// Returns a connection to the pool.
    pub fn put(&self, core: usize, client: Client) {
        if self.count() > 1 && client.is_reusable() {
            self.idle[core].lock().unwrap().push(client);
        }
    }

    fn take_idle(&self, core: usize) -> Option<Client> {
        let mut idle = self.idle[core].lock().unwrap();
        std::iter::from_fn(|| idle.pop()).find(Client::is_reusable)
    }
}

/// Identifies the core serving `client` by sending a burst of requests between two metric scrapes.
/// Retries until exactly one core's counter has grown by the size of the burst, or by at least that.
#[track_caller]
pub fn core_of(client: &mut Client, cores: usize) -> usize {
    let scrape = client.request_bytes("GET", "/metrics/prometheus", None);
    let mut burst = scrape.clone();
    for _ in 0..BURST {
        burst.extend(client.request_bytes("GET", "/health", None));
    }
    burst.extend(scrape);
    for _ in 0..100 {
        client.send_raw(&burst);
        let before = client.read().text();
        for _ in 0..BURST {
            client.read();
        }
        let after = client.read().text();
        let served = |core: &usize| {
            let name = format!("queen_core_requests_total{{core=\"{core}\"}}");
            metrics_sample(&after, &name) - metrics_sample(&before, &name)
        };
        for growth in [BURST + 1..usize::MAX, BURST + 1..BURST + 2] {
            let has_grown = |core: &usize| growth.contains(&(served(core) as usize));
            if let [core] = Vec::from_iter((0..cores).filter(has_grown))[..] {
                return core;
            }
        }
    }
    panic!("could not identify the connection's core");
}

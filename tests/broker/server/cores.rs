//! Cross-core hop counts and per-core metrics. Each test starts its own broker to get exact counts.

use std::time::Instant;

use serde_json::json;

use crate::support::queue::{metrics_sample, unique};
use crate::support::setup::in_parallel;
use crate::support::{Broker, BrokerBuilder, Client, Message, Setup, encode, eventually};

const RUNS: u64 = 20;

/// A dedicated broker with connections to each core.
struct Fixture {
    broker: Broker,
    clients: Vec<Client>,
    /// Separate connections for scraping metrics, indexed by core.
    scrapers: Vec<Client>,
}

impl Fixture {
    fn new(setup: Setup) -> Fixture {
        let broker = BrokerBuilder::new(setup).start();
        let cores = broker.cores();
        let to_each = || (0..cores.count()).map(|core| cores.take(core)).collect();
        let (clients, scrapers) = (to_each(), to_each());
        Fixture { broker, clients, scrapers }
    }

    fn metric(&self, family: &str, core: usize) -> u64 {
        self.broker.sample(&format!("{family}{{core=\"{core}\"}}")) as u64
    }

    /// Total frames sent between cores. A core publishes its count at the end of a loop iteration,
    /// so a round trip to each core first makes the counts current.
    fn hops(&mut self) -> u64 {
        for scraper in &mut self.scrapers {
            assert_eq!(scraper.get("/health").status, 200);
        }
        let text = self.scrapers[0].get("/metrics/prometheus").text();
        let hops_of =
            |core| metrics_sample(&text, &format!("queen_core_hops_total{{core=\"{core}\"}}"));
        (0..self.clients.len()).map(|core| hops_of(core) as u64).sum()
    }

    /// Runs `operation` [`RUNS`] times and asserts `hops` hops per run.
    #[track_caller]
    fn assert_hops(&mut self, hops: u64, mut operation: impl FnMut(&mut Fixture)) {
        self.assert_hops_once(RUNS * hops, |fixture| {
            (0..RUNS).for_each(|_| operation(fixture));
        });
    }

    #[track_caller]
    fn assert_hops_once(&mut self, hops: u64, operation: impl FnOnce(&mut Fixture)) {
        let before = self.hops();
        operation(self);
        assert_eq!(self.hops() - before, hops);
    }

    /// Finds a partition's owner: the core that reaches it without a hop.
    fn owner(&mut self, queue: &str, partition: &str) -> usize {
        let mut owners = Vec::new();
        for core in 0..self.clients.len() {
            let before = self.hops();
            push(&mut self.clients[core], queue, partition);
            match self.hops() - before {
                0 => owners.push(core),
                hops => assert_eq!(hops, 2, "request and reply"),
            }
        }
        assert_eq!(owners.len(), 1, "{partition} of {queue} has one owner");
        let own = &mut self.clients[owners[0]];
        (0..self.broker.cores().count()).for_each(|_| take(own, queue, Some(partition)));
        owners[0]
    }

    /// Finds a partition of `queue` owned by `core`.
    fn partition_of(&mut self, queue: &str, core: usize) -> String {
        let names = (0..200).map(|number| format!("p{number}"));
        let mut found = names.filter(|name| self.owner(queue, name) == core);
        found.next().expect("partition owned by the core")
    }

    fn wait_until_parked(&self, core: usize) {
        eventually("the pop is parked", || self.metric("queen_core_parked_long_polls", core) == 1);
    }
}

fn push(client: &mut Client, queue: &str, partition: &str) {
    let body = json!({"queue": queue, "partition": partition, "messages": [{"payload": 1}]});
    let response = client.post("/api/v1/ephemeral/push", &body).expect(201);
    assert_eq!(response["pushed"], 1);
}

fn pop_target(queue: &str, partition: Option<&str>, query: &str) -> String {
    let partition = partition.map_or(String::new(), |name| format!("&partition={name}"));
    let queue = encode(queue);
    format!("/api/v1/ephemeral/pop?queue={queue}{partition}{query}")
}

/// Pops exactly one message with `autoAck`.
fn take(client: &mut Client, queue: &str, partition: Option<&str>) {
    let response = client.get(&pop_target(queue, partition, "&autoAck=true"));
    assert_eq!(Message::all(&response).len(), 1);
}

/// Includes four shards so that the client, queue home and partition owner can all differ.
fn each_multi_shard_setup(test: impl Fn(Fixture) + Sync) {
    let mut setups = Setup::each_driver_with(2);
    setups.push(Setup::with_shards(4));
    in_parallel(&setups, |&setup| test(Fixture::new(setup)));
}

#[test]
fn local_request_costs_no_hops_and_remote_two() {
    each_multi_shard_setup(|mut fixture| {
        let queue = unique("hops");
        let owner = fixture.owner(&queue, "p");
        for core in 0..fixture.clients.len() {
            let hops = if core == owner { 0 } else { 2 };
            fixture.assert_hops(hops, |fixture| push(&mut fixture.clients[core], &queue, "p"));
            let mut popped = Vec::new();
            fixture.assert_hops(hops, |fixture| {
                let response = fixture.clients[core].get(&pop_target(&queue, Some("p"), ""));
                popped.extend(Message::all(&response));
            });
            assert_eq!(popped.len() as u64, RUNS);
            fixture.assert_hops(hops, |fixture| {
                let message = popped.pop().expect("one message per run");
                let body = json!({"queue": queue, "acks": [{"id": message.id}]});
                let response = fixture.clients[core].post("/api/v1/ephemeral/ack", &body);
                assert_eq!(response.expect(200)["results"][0]["outcome"], "acked");
            });
        }
        assert_eq!(fixture.broker.sample("queen_ephemeral_forwarded_total"), 0.0);
    });
}

#[test]
fn waking_parked_pop_costs_no_extra_hop() {
    each_multi_shard_setup(|mut fixture| {
        let queue = unique("hops-parked");
        let owner = fixture.owner(&queue, "p");
        let waiting = pop_target(&queue, Some("p"), "&autoAck=true&wait=true&timeout=20000");
        for core in 0..fixture.clients.len() {
            // A remote pop costs one hop for the request and one for the reply.
            let hops = u64::from(core != owner);
            fixture.assert_hops_once(hops, |fixture| {
                fixture.clients[core].send("GET", &waiting, None);
                fixture.wait_until_parked(owner);
            });
            let mut pusher = fixture.broker.cores().take(owner);
            fixture.assert_hops_once(hops, |fixture| {
                push(&mut pusher, &queue, "p");
                assert_eq!(Message::all(&fixture.clients[core].read()).len(), 1);
            });
        }
        assert_eq!(fixture.broker.sample("queen_ephemeral_forwarded_total"), 0.0);
    });
}

/// The path is client, queue home, partition owner, client. Waking a parked pop adds one
/// notification.
#[test]
fn any_partition_pop_costs_at_most_three_hops() {
    each_multi_shard_setup(|mut fixture| {
        let queue = unique("hops-anywhere");
        let cores = fixture.clients.len();
        let home = fixture.owner(&queue, "Default");
        for owner in 0..cores {
            let partition = fixture.partition_of(&queue, owner);
            // An empty pop clears ready flags left by earlier pushes.
            let nothing = fixture.clients[home].get(&pop_target(&queue, None, ""));
            assert_eq!(Message::all(&nothing), []);
            let mut pusher = fixture.broker.cores().take(owner);
            for core in 0..cores {
                let expected = [(core, home), (home, owner), (owner, core)]
                    .iter()
                    .filter(|(from, to)| from != to)
                    .count() as u64;
                (0..RUNS).for_each(|_| push(&mut pusher, &queue, &partition));
                fixture.assert_hops(expected, |fixture| {
                    take(&mut fixture.clients[core], &queue, None);
                });
                let waiting = pop_target(&queue, None, "&autoAck=true&wait=true&timeout=20000");
                let notification = u64::from(owner != home);
                fixture.assert_hops_once(expected + notification, |fixture| {
                    fixture.clients[core].send("GET", &waiting, None);
                    fixture.wait_until_parked(home);
                    push(&mut pusher, &queue, &partition);
                    assert_eq!(Message::all(&fixture.clients[core].read()).len(), 1);
                });
            }
        }
        assert_eq!(fixture.broker.sample("queen_ephemeral_forwarded_total"), 0.0);
    });
}

/// The gauge must update even on a core that is otherwise idle.
#[test]
fn connection_gauge_drops_on_close() {
    const OPENED: usize = 20;
    let broker = BrokerBuilder::any().start();
    let mut scraper = broker.plain_client();
    let mut open = || {
        let text = scraper.get("/metrics/prometheus").text();
        metrics_sample(&text, "queen_connections") as usize
    };
    eventually("only the scraper is connected", || open() == 1);
    let clients: Vec<Client> = (0..OPENED).map(|_| broker.plain_client()).collect();
    eventually("the connection gauge rises", || open() == 1 + OPENED);
    drop(clients);
    eventually("the connection gauge drops", || open() == 1);
}

#[test]
fn metrics_are_reported_per_core() {
    in_parallel(&Setup::each_driver_with(2), |&setup| {
        let mut fixture = Fixture::new(setup);
        let queue = unique("metrics");
        let owner = fixture.owner(&queue, "p");
        let other = 1 - owner;
        let started = Instant::now();
        let metrics = ["requests_total", "iterations_total", "hops_total"];
        let scrape = |fixture: &mut Fixture| {
            // Make the owner publish its counters, then always scrape through the same core.
            assert_eq!(fixture.scrapers[owner].get("/health").status, 200);
            let text = fixture.scrapers[other].get("/metrics/prometheus").text();
            metrics.map(|metric| {
                [owner, other].map(|core| {
                    metrics_sample(&text, &format!("queen_core_{metric}{{core=\"{core}\"}}"))
                })
            })
        };
        let before = scrape(&mut fixture);
        for _ in 0..RUNS {
            push(&mut fixture.clients[owner], &queue, "p");
            take(&mut fixture.clients[other], &queue, Some("p"));
        }
        let after = scrape(&mut fixture);
        let delta =
            |metric: usize, core: usize| (after[metric][core] - before[metric][core]) as u64;
        assert_eq!((delta(0, 0), delta(0, 1)), (RUNS + 1, RUNS + 1), "requests");
        assert!(delta(1, 0) >= 2 * RUNS && delta(1, 1) >= RUNS, "turns");
        assert_eq!(delta(2, 0), RUNS, "replies");
        assert_eq!(delta(2, 1), RUNS, "forwarded requests");
        assert_parked_and_busy(&fixture, (&queue, owner), started);
    });
}

fn assert_parked_and_busy(fixture: &Fixture, (queue, owner): (&str, usize), started: Instant) {
    let other = 1 - owner;
    let mut waiting = Vec::new();
    for core in [owner, other, other] {
        let mut client = fixture.broker.cores().take(core);
        let target = pop_target(queue, Some("p"), "&wait=true&timeout=20000");
        client.send("GET", &target, None);
        waiting.push(client);
    }
    eventually("all pops are parked on the owner", || {
        fixture.metric("queen_core_parked_long_polls", owner) == 3
    });
    assert_eq!(fixture.metric("queen_core_parked_long_polls", other), 0);
    let busy = |core| {
        let name = format!("queen_core_busy_seconds_total{{core=\"{core}\"}}");
        fixture.broker.sample(&name)
    };
    let before = [busy(0), busy(1)];
    let mut client = fixture.broker.cores().take(owner);
    eventually("the owner's busy time increases", || {
        (0..100).for_each(|_| assert_eq!(client.get("/health").status, 200));
        busy(owner) - before[owner] > 0.02
    });
    assert!(busy(other) - before[other] < busy(owner) - before[owner]);
    // Allow for broker startup, which precedes `started`.
    let age = started.elapsed().as_secs_f64() + 30.0;
    assert!((0.0..age).contains(&busy(0)) && (0.0..age).contains(&busy(1)));
    for core in 0..2 {
        assert_eq!(fixture.metric("queen_core_channel_overflow_frames", core), 0);
        assert!(fixture.metric("queen_core_connections", core) >= 1);
    }
}

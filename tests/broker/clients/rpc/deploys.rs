//! Calls while brokers join, stop and fail. With `QUEEN_TEST_HAPROXY` set to that program, the
//! clients of the deploy connect through `tuning/haproxy.cfg`.

use std::collections::{BTreeMap, VecDeque};
use std::io::Write;
use std::net::SocketAddr;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::process::{self, Child, Stdio};
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::thread;
use std::time::Duration;

use super::scatter_gather::{self, complete, gather};
use super::*;
use crate::catalog::fixtures::broker_on;
use crate::support::broker::free_port;
use crate::support::data_dir::suspend;
use crate::support::poll::sleep;
use crate::support::queue::name_with_owners;
use crate::support::{Client, Cluster, eventually, wait_until_formed};

const CALL_TIMEOUT_MS: u64 = 20_000;
/// Calls in progress per library client. There are several for each handler, so requests queue up.
const CALLS_PER_CLIENT: usize = 8;
const HANDLERS_PER_QUEUE: usize = 2;

/// With this drain timeout, a broker that waits for more than its calls fails the test.
pub(super) fn start_cluster() -> Cluster<3> {
    Cluster::start_with(BrokerBuilder::any().set("QUEEN_DRAIN_TIMEOUT_MS", "1h"))
}

/// HAProxy, with the shipped configuration.
struct Proxy {
    child: Child,
    address: SocketAddr,
}

impl Proxy {
    fn start_if_requested(brokers: &[SocketAddr]) -> Option<Proxy> {
        let program = std::env::var_os("QUEEN_TEST_HAPROXY")?;
        let address = SocketAddr::from(([127, 0, 0, 1], free_port()));
        let mut config = include_str!("../../../../tuning/haproxy.cfg").to_owned();
        for (port, actual) in (6632..).zip([&address].into_iter().chain(brokers)) {
            config = config.replace(&format!("127.0.0.1:{port}"), &actual.to_string());
        }
        // Only root can change the user, or create the socket.
        for line in ["user haproxy", "group haproxy", "stats socket"] {
            config = config.replace(line, "#");
        }
        let mut command = process::Command::new(program);
        let child = command.args(["-db", "-f", "/dev/stdin"]).stdin(Stdio::piped()).spawn();
        let mut proxy = Proxy { child: child.expect("HAProxy is installed"), address };
        proxy.child.stdin.take().unwrap().write_all(config.as_bytes()).unwrap();
        eventually("HAProxy listens", || Client::try_connect(address).is_ok());
        Some(proxy)
    }
}

impl Drop for Proxy {
    fn drop(&mut self) {
        let _ = self.child.kill().and_then(|()| self.child.wait());
    }
}

/// The calls of all clients. Each has a job number of its own.
#[derive(Default)]
struct Load {
    queues: Vec<String>,
    /// The service that each handler calls, with the inherited and with a longer timeout.
    nested: Option<&'static str>,
    started: AtomicU64,
    finished: AtomicU64,
    failures: Mutex<Vec<String>>,
    is_stopped: AtomicBool,
}

impl Load {
    /// Returns the queue and the payload of the next call, unless the load has been stopped.
    fn next_call(&self) -> Option<(&str, Value)> {
        if self.is_stopped.load(Relaxed) {
            return None;
        }
        let job = self.started.fetch_add(1, Relaxed);
        let payload = json!({"job": job, "calls": self.nested});
        Some((&self.queues[job as usize % self.queues.len()], payload))
    }

    fn finish(&self, caller: &str, payload: &Value, outcome: Result<Value, String>) {
        if outcome.as_ref() != Ok(payload) {
            self.failures.lock().unwrap().push(format!("{caller}: {payload}: {outcome:?}"));
        }
        self.finished.fetch_add(1, Relaxed);
    }

    fn call_from_library(&self, language: Language, client: &mut Driver) {
        let mut pending = VecDeque::new();
        loop {
            while pending.len() < CALLS_PER_CLIENT
                && let Some((queue, payload)) = self.next_call()
            {
                let call = command("request", queue, &payload).timeout_ms(CALL_TIMEOUT_MS);
                pending.push_back((client.start(call), payload));
            }
            let Some((tag, payload)) = pending.pop_front() else {
                return;
            };
            let outcome = client.outcome(tag).map_err(|(code, text)| format!("{code}: {text}"));
            self.finish(&format!("{language:?}"), &payload, outcome);
        }
    }

    /// Repeats a call that no broker has accepted. If one had, the handler would run twice.
    fn call_over_http(&self, addresses: &[SocketAddr]) {
        let mut addresses = addresses.iter().cycle();
        while let Some((queue, payload)) = self.next_call() {
            let body = json!({"queue": queue, "payload": payload, "timeoutMs": CALL_TIMEOUT_MS});
            let mut outcome = None;
            eventually_within(DEADLINE, "a broker accepts the call", || {
                outcome = try_call(*addresses.next().unwrap(), &body);
                outcome.is_some()
            });
            self.finish("HTTP", &payload, outcome.unwrap());
        }
    }

    /// Stops the load even if `deploy` panics.
    fn stop_after(&self, deploy: impl FnOnce()) {
        let deployed = catch_unwind(AssertUnwindSafe(deploy));
        self.is_stopped.store(true, Relaxed);
        deployed.unwrap_or_else(|panic| resume_unwind(panic));
    }

    fn restart_each(&self, brokers: &mut [Broker]) {
        self.wait_for_progress();
        for broker in brokers {
            broker.terminate();
            *broker = broker.restart();
            self.wait_for_progress();
        }
    }

    /// Waits until about twice as many calls have finished as are in progress.
    fn wait_for_progress(&self) {
        let target = self.finished.load(Relaxed) + 100;
        eventually_within(DEADLINE, "calls finish", || self.finished.load(Relaxed) >= target);
    }
}

/// Returns `None` if the connection or the request was refused.
fn try_call(address: SocketAddr, body: &Value) -> Option<Result<Value, String>> {
    let mut client = Client::try_connect(address).ok()?;
    let body = body.to_string();
    let request = client.request_bytes("POST", "/api/v1/ephemeral/request", Some(body.as_bytes()));
    client.try_send_raw(&request).ok()?;
    let response = client.try_read().ok()?;
    match response.status {
        200 => Some(Ok(response.json()["payload"].take())),
        503 if response.text().contains("this broker is stopping") => None,
        _ => Some(Err(response.text())),
    }
}

#[test]
#[ignore = "needs python, node"]
fn deploys_lose_no_calls() {
    let Cluster { mut brokers, database } = start_cluster();
    let direct = brokers.each_ref().map(Broker::address);
    let proxy = Proxy::start_if_requested(&direct);
    let addresses = proxy.as_ref().map_or(direct.to_vec(), |proxy| vec![proxy.address]);
    // The restarted brokers are members 4 to 6, and the new one is 7. Each step moves a queue.
    let owners = [(1, 5), (2, 6), (3, 4), (4, 7), (7, 4), (6, 2)];
    let queues = owners.map(|(owner, fallback)| name_with_owners(owner, fallback, 7));
    let languages = LANGUAGES.into_iter().cycle();
    let mut clients = Vec::from_iter(languages.zip(&queues).enumerate().map(|(index, client)| {
        let (language, queue) = client;
        let mut urls = Vec::from_iter(addresses.iter().map(|address| format!("http://{address}")));
        urls.rotate_left(index % addresses.len());
        if index >= LANGUAGES.len() {
            urls.reverse();
        }
        let mut client = Driver::new(language, json!({"urls": urls}));
        client.run("serve", queue, HANDLERS_PER_QUEUE);
        client.run("serve", "inner", HANDLERS_PER_QUEUE);
        (language, client)
    }));

    let load = &Load { queues: queues.into(), nested: Some("inner"), ..Load::default() };
    let mut joined = None;
    thread::scope(|scope| {
        for (language, client) in &mut clients {
            scope.spawn(|| load.call_from_library(*language, client));
            scope.spawn(|| load.call_over_http(&addresses));
        }
        load.stop_after(|| {
            load.restart_each(&mut brokers);
            joined = Some(broker_on(&database).start());
            load.wait_for_progress();
            brokers[0].terminate();
            load.wait_for_progress();
        });
    });

    assert_eq!(*load.failures.lock().unwrap(), [""; 0]);
    let mut runs = BTreeMap::<u64, u32>::new();
    for job in clients.iter_mut().flat_map(|(_, client)| jobs(client)) {
        *runs.entry(job).or_default() += 1;
    }
    assert_eq!(runs.len() as u64, load.started.load(Relaxed));
    runs.retain(|_, count| *count > 1);
    assert_eq!(runs, BTreeMap::new(), "these jobs ran more than once");
}

#[test]
#[ignore = "needs python, node"]
fn restart_of_a_lone_broker_loses_no_nested_calls() {
    each_language(|language| {
        let mut brokers = [BrokerBuilder::new(Setup::with_shards(2)).start()];
        let mut client = connect(language, &brokers[0]);
        client.run("serve", "outer", CALLS_PER_CLIENT);
        client.run("serve", "inner", CALLS_PER_CLIENT);
        let load = Load { queues: vec!["outer".into()], nested: Some("inner"), ..Load::default() };
        thread::scope(|scope| {
            scope.spawn(|| load.call_from_library(language, &mut client));
            load.stop_after(|| load.restart_each(&mut brokers));
        });
        assert_eq!(*load.failures.lock().unwrap(), [""; 0]);
        assert_eq!(jobs(&mut client).len() as u64, load.started.load(Relaxed));
    });
}

/// Returns a client that tries the brokers in turn, from the one with the index `first`.
fn connect_from(language: Language, brokers: &[Broker; 3], first: usize) -> Driver {
    let mut urls = brokers.each_ref().map(Broker::url);
    urls.rotate_left(first);
    Driver::new(language, json!({"urls": urls}))
}

#[test]
#[ignore = "needs python, node"]
fn stopping_broker_waits_for_long_calls() {
    let cluster = start_cluster();
    let brokers = cluster.brokers;
    let mut calls = Vec::new();
    let mut clients = LANGUAGES.map(|it| [0, 1].map(|first| connect_from(it, &brokers, first)));
    for (language, pair) in clients.iter_mut().enumerate() {
        // The stopping broker has the caller, the queue or the worker, or all three.
        for (caller, owner, worker) in [(0, 3, 1), (1, 1, 1), (1, 3, 0), (0, 1, 0)] {
            let queue = brokers[1].queue_named(&name_with_owners(owner, 2, 3));
            pair[worker].run("serve", &queue.name, 2);
            calls.push((language, caller, pair[caller].start(request(&queue, "block"))));
            // Calls start in order.
            assert_eq!(pair[caller].call(request(&queue, 1)), 1);
        }
    }
    brokers[0].send_sigterm();
    // Longer than a broker without calls may take to stop.
    sleep(Duration::from_millis(queen_types::limits::SHUTDOWN_MS_MAX + 500));
    clients.iter_mut().flatten().for_each(|client| _ = client.run("release", "", ()));
    for (language, caller, tag) in calls {
        assert_eq!(clients[language][caller].wait(tag), "block", "{:?}", LANGUAGES[language]);
    }
    assert_eq!(brokers[0].wait_for_exit().code(), Some(0), "{}", brokers[0].output());
}

#[test]
#[ignore = "needs python, node"]
fn long_call_that_a_lone_broker_rejects_runs_on_the_next() {
    each_language(|language| {
        let builder = BrokerBuilder::new(Setup::with_shards(1));
        let broker = builder.set("QUEEN_DRAIN_TIMEOUT_MS", "1h").start();
        let queue = broker.queue("service");
        let mut client = connect(language, &broker);
        client.run("serve", &queue.name, 2);
        let earlier = client.start(request(&queue, "block").timeout_ms(60_000));
        // Calls start in order.
        assert_eq!(client.call(request(&queue, 1)), 1);
        broker.send_sigterm();
        eventually("the broker waits", || broker.output().contains("waiting up to"));

        let long = client.start(request(&queue, json!({"job": 1})).timeout_ms(120_000));
        assert_eq!(client.call(request(&queue, "short").timeout_ms(5_000)), "short");
        client.run("release", "", ());
        assert_eq!(client.wait(earlier), "block");
        assert_eq!(broker.wait_for_exit().code(), Some(0), "{}", broker.output());
        assert_eq!(jobs(&mut client), [0; 0]);
        let _next = broker.restart();
        assert_eq!(client.wait(long), json!({"job": 1}));
    });
}

#[test]
#[ignore = "slow; needs python, node"]
fn broadcasts_reach_all_workers_throughout_a_rolling_restart() {
    let cluster = start_cluster();
    let mut brokers = cluster.brokers;
    let owners = [(1, 5), (2, 6), (3, 4), (4, 1), (5, 2), (6, 3)];
    let queues = owners.map(|(owner, fallback)| name_with_owners(owner, fallback, 6));
    let labels = ["a", "b", "c", "d", "e", "f"];
    let mut clients = Vec::from_iter(labels.iter().enumerate().map(|(index, label)| {
        let mut client = connect_from(LANGUAGES[index % 3], &brokers, index / 2);
        for queue in &queues {
            scatter_gather::serve(&mut client, &brokers[0].queue_named(queue), label);
        }
        client
    }));

    let load = &Load { queues: queues.into(), ..Load::default() };
    let expected = &complete(json!(labels));
    thread::scope(|scope| {
        for client in &mut clients {
            scope.spawn(move || {
                while let Some((queue, _)) = load.next_call() {
                    let call = command("requestMany", queue, ()).timeout_ms(CALL_TIMEOUT_MS);
                    load.finish(queue, expected, Ok(gather(client, call)));
                }
            });
        }
        load.stop_after(|| load.restart_each(&mut brokers));
    });
    assert_eq!(*load.failures.lock().unwrap(), [""; 0]);
}

/// The numbers of the jobs that the client's handler has run.
fn jobs(client: &mut Driver) -> Vec<u64> {
    let events: Vec<String> = serde_json::from_value(client.run("events", "", ())).unwrap();
    events.iter().filter_map(|event| event.strip_prefix("job ")?.parse().ok()).collect()
}

/// Returns a client in each language that serves, through `broker`, a queue of member `owner`.
fn serve_queues_of(owner: i64, broker: &Broker) -> [(Driver, Queue); 3] {
    LANGUAGES.map(|language| {
        let mut client = connect(language, broker);
        let queue = broker.queue_named(&name_with_owners(owner, 1, 3));
        client.run("serve", &queue.name, 1);
        assert_eq!(client.call(request(&queue, "ready")), "ready");
        (client, queue)
    })
}

#[test]
#[ignore = "needs python, node"]
fn killed_worker_is_reported_through_other_brokers() {
    let cluster = start_cluster();
    let [first, second, _owner] = &cluster.brokers;
    each_language(|language| {
        let queue = first.queue_named(&name_with_owners(3, 1, 3));
        let (mut caller, mut worker) = (connect(language, first), connect(language, second));
        worker.run("serve", &queue.name, 1);
        let tag = caller.start(request(&queue, "hang"));
        wait_for_events(&mut worker, "started", 1);
        drop(worker);
        assert_eq!(caller.wait(tag), "worker_lost");
    });
}

#[test]
#[ignore = "slow; needs python, node"]
fn calls_to_a_failed_owner_say_whether_they_may_have_run() {
    let cluster = start_cluster();
    let [first, killed, frozen] = cluster.brokers;
    let job = |queue: &Queue, number: u64| request(queue, json!({"job": number}));

    let mut clients = serve_queues_of(2, &first);
    let before = clients.each_mut().map(|(client, queue)| {
        let tags = client.start_all([request(queue, "block"), job(queue, 1).timeout_ms(5_000)]);
        eventually("one request runs and one waits", || {
            // The second request can only expire if the machine is very busy.
            client.has_finished(tags[1]) || queue.waiting_calls() == Some(1)
        });
        tags
    });
    killed.kill();
    wait_until_formed(&[&first, &frozen]);
    for ((client, queue), tags) in clients.iter_mut().zip(&before) {
        client.run("release", "", ());
        assert_eq!(client.wait(tags[0]), "block");
        assert_eq!(client.call(job(queue, 2)), json!({"job": 2}));
    }
    // No broker knows whether the owner had delivered a stored request.
    for ((client, _), tags) in clients.iter_mut().zip(&before) {
        assert_eq!(client.wait(tags[1]), "timeout");
        assert_eq!(jobs(client), [2]);
    }

    let mut clients = serve_queues_of(3, &first);
    suspend(frozen.pid());
    let sent =
        clients.each_mut().map(|(client, queue)| client.start(job(queue, 1).timeout_ms(5_000)));
    // After a missed ping, requests are held back until the queue has moved.
    sleep(Duration::from_millis(2_500));
    let held = clients.each_mut().map(|(client, queue)| client.start(job(queue, 2)));
    for (index, (client, _)) in clients.iter_mut().enumerate() {
        assert_eq!(client.wait(held[index]), json!({"job": 2}));
        // On a busy machine, the first request is held back too.
        let outcome = client.wait(sent[index]);
        let has_failed = outcome == "timeout" || outcome == "unavailable";
        assert!(has_failed || outcome == json!({"job": 1}), "{outcome}");
        assert_eq!(jobs(client).len(), if has_failed { 1 } else { 2 });
    }
}

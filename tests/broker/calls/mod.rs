//! Calls, with the raw frames of `docs/reference/sessions.md`.

mod broadcasts;
mod brokers;
mod consumers;
mod ending;
mod http;
mod limits;
mod memory;
mod payloads;
mod queues;
mod steering;
mod streams;
mod worker_log;
mod workers;

use std::sync::{Arc, Mutex, Weak};

use serde_json::{Value, json};

use crate::catalog::fixtures;
use crate::support::queue::name_with_owners;
use crate::support::session::calls::*;
use crate::support::session::{End, with};
use crate::support::setup::in_parallel;
use crate::support::{Broker, BrokerBuilder, Client, Cluster, Queue, Session, eventually};

const MIB: usize = 1 << 20;

/// The id of the worker that [`Service::worker`] registers.
const WORKER: u32 = 1;

/// Defines a test for each function that takes a [`Service`], and one that runs them all in a cluster.
/// Attributes apply to the latter.
macro_rules! scenarios {
    ($(#[$attribute:meta])* $($name:ident,)*) => {
        mod one_broker {
            $(#[test]
            fn $name() {
                crate::support::each_setup(|broker| super::$name(&super::Service::on(broker)));
            })*
        }

        #[test]
        $(#[$attribute])*
        fn through_other_brokers() {
            run_in_cluster(&[$((stringify!($name), $name)),*]);
        }
    };
}
use scenarios;

/// A queue that does not exist yet, and the brokers to which its clients connect.
struct Service<'a> {
    callers: &'a Broker,
    workers: &'a Broker,
    /// As the broker of the workers sees it.
    queue: Queue,
}

impl<'a> Service<'a> {
    fn on(broker: &'a Broker) -> Service<'a> {
        Service { callers: broker, workers: broker, queue: broker.queue("service") }
    }

    fn new(callers: &'a Broker, workers: &'a Broker, name: &str) -> Service<'a> {
        Service { callers, workers, queue: workers.queue_named(name) }
    }

    /// A service with these member numbers. Its queue moves to the next member if its owner leaves.
    fn at<const COUNT: usize>(
        cluster: &'a Cluster<COUNT>,
        [callers, owner, workers]: [usize; 3],
    ) -> Service<'a> {
        let name = name_with_owners(owner as _, (owner % COUNT + 1) as _, COUNT as _);
        Service::new(&cluster.brokers[callers - 1], &cluster.brokers[workers - 1], &name)
    }

    #[track_caller]
    fn caller(&self) -> Session {
        self.callers.session().kept_open()
    }

    #[track_caller]
    fn worker(&self, slots: u32) -> Session {
        self.worker_with(json!({"slots": slots}))
    }

    #[track_caller]
    fn worker_with(&self, fields: Value) -> Session {
        let mut session = self.workers.session().kept_open();
        session.serve(&self.queue.name, with(json!({"id": WORKER}), fields));
        session
    }

    fn call(&self, payload: impl Into<Value>) -> Frame {
        Frame::call(&self.queue.name, payload)
    }

    /// Calls whose payloads count from 0.
    fn calls(&self, count: usize) -> impl Iterator<Item = Frame> {
        (0..count).map(|number| self.call(number))
    }

    /// Starts a call over HTTP, with further `fields`.
    fn http_call(&self, fields: Value) -> Client {
        let body =
            with(json!({"queue": self.queue.name, "timeoutMs": 300_000}), fields).to_string();
        let mut client = self.callers.plain_client();
        client.send("POST", "/api/v1/ephemeral/request", Some(body.as_bytes()));
        client
    }

    /// Waits until this many calls are waiting.
    #[track_caller]
    fn wait_for_backlog(&self, calls: usize) {
        let description = format!("{calls} calls are waiting");
        eventually(&description, || self.queue.waiting_calls() == Some(calls as u64));
    }

    /// Waits until the queue's shard has handled the earlier frames of `session`, and the session has
    /// received what that shard has sent to it. A registration takes the same path as those.
    #[track_caller]
    fn sync(&self, session: &mut Session) {
        let member = session.serve(&self.queue.name, json!({"busy": 1, "broadcast": "sync"}));
        session.unserve(member);
    }

    /// Asserts that `session` receives nothing because of the frames that it has sent.
    #[track_caller]
    fn assert_idle(&self, session: &mut Session) {
        self.sync(session);
        session.assert_idle();
    }

    /// Asserts that a new call is the next one that `worker` receives, and gets its reply.
    #[track_caller]
    fn assert_serves(&self, caller: &mut Session, worker: &mut Session) {
        let id = caller.call(self.call("next"));
        assert_eq!(worker.echo().json(), "next");
        assert_eq!(caller.reply(id), "next");
    }
}

/// The brokers of the caller, the queue and the worker, in each way that involves a peer link.
const PLACEMENTS: [[usize; 3]; 4] = [[1, 2, 3], [1, 2, 1], [1, 2, 2], [2, 2, 3]];

type Scenario = fn(&Service<'_>);

fn run_in_cluster(scenarios: &[(&str, Scenario)]) {
    static CLUSTER: Mutex<Weak<Cluster<3>>> = Mutex::new(Weak::new());
    let cluster = fixtures::shared(&CLUSTER, || Arc::new(Cluster::start().connected()));
    for placement in PLACEMENTS {
        eprintln!("brokers of the caller, the queue and the worker: {placement:?}");
        in_parallel(scenarios, |(_, scenario)| scenario(&Service::at(&cluster, placement)));
    }
}

fn next_calls(worker: &mut Session, count: usize) -> Vec<Frame> {
    (0..count).map(|_| worker.next_call()).collect()
}

#[track_caller]
fn expect_failures(caller: &mut Session, ids: &[u32], status: u32, code: &str) {
    for &id in ids {
        caller.outcome(id).expect_failure(status, code);
    }
}

/// Waits until nothing is left of the calls of a broker that no other test uses.
#[track_caller]
fn wait_until_released(broker: &Broker) {
    let gauges = [
        r#"queen_buffer_bytes{budget="requests"}"#,
        r#"queen_buffer_bytes{budget="responses"}"#,
        r#"queen_budget_fill_ratio{budget="waiting_calls"}"#,
    ];
    eventually("the memory is released", || gauges.iter().all(|name| broker.sample(name) == 0.0));
}

//! A worker's shard refuses an HTTP call, and tells the caller and the service. The caller's next
//! attempt has the same id, and can reach the service first.

use queen_ephemeral::routing;
use queen_messaging::types::CallKind;
use queen_types::DEFAULT_PARTITION;

use super::clients::{Clients, TENANT};
use super::cluster::{Cluster, Node, Shape};

const QUEUE: &str = "quotes";
const TIMEOUT_MS: u32 = 60_000;
/// Exceeds the longest backoff of a caller.
const PROMPT_MS: u64 = 300;

/// The three shards of a call.
#[derive(Clone, Copy)]
struct Nodes {
    caller: Node,
    home: Node,
    worker: Node,
}

/// Starts a worker with two slots. The three nodes differ, and so do their brokers if there are several.
fn start(seed: u64, shape: Shape) -> (Clients, Nodes) {
    let mut clients = Clients::new(Cluster::new(seed, shape));
    let shard = usize::from(routing::owner(TENANT, QUEUE, DEFAULT_PARTITION, shape.shards));
    let broker = clients.cluster.brokers.iter().position(|it| it.registry.owns(TENANT, QUEUE));
    let home = Node { broker: broker.unwrap(), shard };
    let other = |step: usize| Node {
        broker: (home.broker + step) % shape.brokers,
        shard: (home.shard + step) % usize::from(shape.shards),
    };
    let nodes = Nodes { caller: other(1), home, worker: other(2) };
    clients.serve(nodes.worker, QUEUE, 2, 0, None);
    clients.settle();
    (clients, nodes)
}

/// Has the worker refuse a call. The service is then held, with `Finished` on its way to it.
fn refuse_call(clients: &mut Clients, nodes: Nodes) {
    clients.workers[0].refusals = 1;
    clients.cluster.held = Some(nodes.worker);
    clients.call_over_http(nodes.caller, QUEUE, TIMEOUT_MS, false);
    clients.settle();
    clients.cluster.held = Some(nodes.home);
    clients.settle();
    assert_eq!(clients.workers[0].refusals, 0);
}

/// Lets the service continue, and returns the outcome that the last call soon has.
fn prompt_outcome(clients: &mut Clients) -> &str {
    clients.cluster.held = None;
    for _ in 0..2 {
        clients.wait(PROMPT_MS);
        clients.finish_all(0);
    }
    clients.settle();
    clients.calls.last().unwrap().code()
}

fn assert_slots_are_free(clients: &mut Clients, nodes: Nodes) {
    clients.end_user = None;
    clients.call(nodes.caller, QUEUE, CallKind::Single, TIMEOUT_MS, 2);
    clients.settle();
    assert_eq!(clients.workers[0].running.len(), 2);
}

/// Each seed delivers the two messages in a random order.
#[test]
fn repeated_call_runs_once_in_either_order() {
    for shape in [Shape::new(1, 3), Shape::new(3, 2)] {
        for seed in 0..20 {
            let (mut clients, nodes) = start(seed, shape);
            // The refused attempt uses up an end user's share, so the next one would be deferred.
            clients.end_user = (seed % 2 == 1).then(|| "ada".into());
            refuse_call(&mut clients, nodes);
            clients.wait(100);
            assert_eq!(prompt_outcome(&mut clients), "reply", "seed {seed} of {shape:?}");
            assert_slots_are_free(&mut clients, nodes);
        }
    }
}

/// Runs `fault` before the service has learned of the refusal, and before the next attempt.
fn assert_ends_promptly(fault: impl Fn(&mut Cluster, Nodes), outcomes: &[&str]) {
    for seed in 0..20 {
        let (mut clients, nodes) = start(seed, Shape::new(3, 2));
        refuse_call(&mut clients, nodes);
        fault(&mut clients.cluster, nodes);
        let outcome = prompt_outcome(&mut clients);
        assert!(outcomes.contains(&outcome), "seed {seed}: {outcome:?}");
    }
}

#[test]
fn refused_call_follows_a_service_that_has_moved() {
    assert_ends_promptly(|cluster, nodes| cluster.remove_owner(nodes.home.broker), &["reply"]);
}

#[test]
fn refused_call_outlasts_the_broker_of_its_service() {
    assert_ends_promptly(|cluster, nodes| cluster.kill(nodes.home.broker), &["reply"]);
}

#[test]
fn refused_call_is_repeated_after_the_link_of_its_caller_has_failed() {
    let fault = |cluster: &mut Cluster, nodes: Nodes| {
        cluster.cut([nodes.caller.broker, nodes.home.broker]);
        cluster.connect();
    };
    assert_ends_promptly(fault, &["reply"]);
}

/// If `Finished` is lost, the service cannot know that the call has not run.
#[test]
fn refused_call_ends_after_the_link_of_its_worker_has_failed() {
    let fault = |cluster: &mut Cluster, nodes: Nodes| {
        cluster.cut([nodes.worker.broker, nodes.home.broker]);
        cluster.connect();
    };
    assert_ends_promptly(fault, &["reply", "worker_lost"]);
}

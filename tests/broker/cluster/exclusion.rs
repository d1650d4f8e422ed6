//! Routing around a broker whose links have failed.

use std::sync::Arc;

use queen_types::{BrokerNumber, Placement, PlacementKey, TenantId};

use super::*;
use crate::support::broker::free_port;
use crate::support::event_stream::EventStream;
use crate::support::eventually;
use crate::support::link::Link;
use crate::support::queue::{name_with_owners, numbers};
use crate::support::resolver;
use crate::support::session::calls::Frame;

/// The proxies at the brokers' advertised addresses. Brokers are identified by their first numbers.
struct Network(Vec<Arc<Link>>);

impl Network {
    fn start<const COUNT: usize>() -> (Cluster<COUNT>, Network) {
        let links = Vec::from_iter((0..COUNT).map(|_| Link::start()));
        let cluster = Cluster::start_on(Database::create(), |index, builder| {
            builder.start_behind(&links[index])
        });
        (cluster.connected(), Network(links))
    }

    fn link_to(&self, broker: BrokerNumber) -> &Link {
        &self.0[broker as usize - 1]
    }

    fn address(&self, broker: BrokerNumber) -> String {
        format!("127.0.0.1:{}", self.link_to(broker).port)
    }

    /// Stops all data between two brokers, without closing a connection.
    fn separate(&self, first: BrokerNumber, second: BrokerNumber) {
        self.link_to(first).silence_dialer(second);
        self.link_to(second).silence_dialer(first);
    }

    /// Closes the connections to `broker`, and rejects new ones.
    fn make_undialable(&self, broker: BrokerNumber) {
        self.link_to(broker).set_blocked(true);
        self.link_to(broker).cut();
    }

    #[track_caller]
    fn wait_for_reason(&self, observer: &Broker, from: BrokerNumber, to: BrokerNumber) {
        let (from, to) = (self.address(from), self.address(to));
        let reason = format!("the broker at {from} cannot reach the one at {to}");
        eventually(&reason, || health(observer)["reason"].to_string().contains(&reason));
    }
}

fn readiness(broker: &Broker) -> Value {
    let response = broker.plain_client().get("/readyz");
    let status = response.json()["status"].take();
    assert_eq!(response.status, if status == "ready" { 200 } else { 503 });
    status
}

#[track_caller]
fn wait_for_readiness(broker: &Broker, status: &str) {
    eventually(&format!("the broker is {status}"), || readiness(broker) == status);
}

/// The addresses of the members that `observer` lists as excluded.
fn excluded(observer: &Broker) -> Vec<Value> {
    let members = observer.cluster_brokers().into_iter();
    members.filter(|it| it["excluded"] == true).map(|mut it| it["address"].take()).collect()
}

#[track_caller]
fn wait_for_exclusion(observers: [&Broker; 2], address: &str) {
    for observer in observers {
        eventually("a broker is excluded", || !excluded(observer).is_empty());
        assert_eq!(excluded(observer), [address]);
        assert_eq!(readiness(observer), "ready");
    }
}

/// The labels of `queen_peer_unreachable`.
fn unreachable_peers(broker: &Broker) -> Vec<String> {
    let peer = |line: &str| {
        let rest = line.strip_prefix("queen_peer_unreachable{peer=\"")?;
        rest.strip_suffix("\"} 1").map(str::to_owned)
    };
    broker.metrics().lines().filter_map(peer).collect()
}

/// Waits until a message passes through the ephemeral queue `name` from one broker to the other.
#[track_caller]
fn wait_until_served(name: &str, producer: &Broker, consumer: &Broker) {
    let (input, output) = (producer.queue_named(name), consumer.queue_named(name));
    eventually("the queue is served", || {
        input.try_push(None, &numbers(0..1)).status < 300
            && output.get(&output.pop_target("autoAck=true")).json()["messages"][0].is_object()
    });
}

#[test]
fn isolated_leader_is_replaced_and_joins_again() {
    let (Cluster { brokers: [isolated, second, third], .. }, network) = &Network::start();
    let [queue, service, topic] = [(); 3].map(|()| name_with_owners(1, 2, 3));
    assert_eq!(push(second, "before"), "queued");
    let (mut stranded, mut client) = (isolated.session(), third.session());
    client.serve(&service, json!({}));
    let subscriber = client.subscribe(&topic, json!({"credit": 9}));
    let stream = EventStream::open(isolated.plain_client(), &format!("queue={topic}"));

    network.separate(1, 2);
    network.separate(1, 3);
    wait_for_exclusion([second, third], &network.address(1));
    client.expect_gap(subscriber);
    let mut caller = second.session();
    let call = caller.call(Frame::call(&service, "moved"));
    client.echo();
    assert_eq!(caller.reply(call), "moved");
    stranded.next("reconnect");
    stream.expect_error("ephemeral_unavailable");
    wait_until_served(&queue, second, third);

    // It can learn of its exclusion only from PostgreSQL.
    wait_for_readiness(isolated, "excluded");
    wait_for_health(isolated, "role", "follower");
    push(second, "during");
    eventually("the push is stored", || health(second)["buffered"].is_null());
    assert_eq!(push(isolated, "spooled"), "buffered");

    network.0.iter().for_each(|link| link.restore_dialers());
    wait_for_readiness(isolated, "ready");
    for broker in [isolated, second, third] {
        broker.wait_for_brokers(3);
        eventually("no broker is excluded", || excluded(broker).is_empty());
        wait_for_health(broker, "status", "healthy");
        assert!(unreachable_peers(broker).is_empty());
    }
    wait_until_drained(isolated);
    assert_eq!(consume(third), ["before", "during", "spooled"]);
    let forwarded = isolated.sample("queen_ephemeral_forwarded_total");
    wait_until_served(&name_with_owners(4, 2, 4), second, isolated);
    assert_eq!(isolated.sample("queen_ephemeral_forwarded_total"), forwarded, "it is an owner");
}

#[test]
fn cache_gets_a_gap_for_the_pushes_that_a_partitioned_owner_accepts() {
    let (database, database_link) = (Database::create(), Link::start());
    database_link.set_target(database.port());
    let third_url = database.proxy_url(database_link.port);
    let network = Network(Vec::from_iter((0..3).map(|_| Link::start())));
    let cluster = Cluster::start_on(database, |index, builder| {
        let builder = if index == 2 { builder.set("DATABASE_URL", &third_url) } else { builder };
        builder.set("QUEEN_SHARDS", 3).start_behind(&network.0[index])
    });
    let Cluster { brokers: [first, second, old_owner], .. } = &cluster.connected();
    // The old owner rejoins as member 4, and that does not move the queue again.
    let later = Placement { owners: vec![1, 2, 4], ..Placement::default() };
    let stays =
        |name: &String| later.remote_owner(PlacementKey::new(TenantId::DEFAULT, name)) == Some(1);
    let name = std::iter::repeat_with(|| name_with_owners(3, 1, 3)).find(stays).unwrap();

    database_link.set_blocked(true);
    network.separate(3, 1);
    network.separate(3, 2);
    wait_until_served(&name, first, second);
    let caches = ["group=all", "group=one&partition=a", "group=one&partition=b"];
    let has_gap = |cache: &str, wait_ms: u32| {
        let queue = second.queue_named(&name);
        let query = format!("{cache}&autoAck=true&gaps=true&wait=true&timeout={wait_ms}");
        queue.get(&queue.pop_target(&query)).expect(200)["gap"] == true
    };
    assert!(caches.iter().all(|cache| has_gap(cache, 1)), "the first pop has a gap");
    // The gaps of the exclusion end 5 s after it. They must not count for a later push.
    eventually("the gaps end", || !has_gap(caches[0], 6_000));
    caches.iter().for_each(|cache| _ = has_gap(cache, 1));
    for partition in ["a", "b"] {
        old_owner.queue_named(&name).try_push(Some(partition), &numbers(0..1)).expect(201);
    }

    database_link.set_blocked(false);
    network.0.iter().for_each(|link| link.restore_dialers());
    for cache in caches {
        eventually(&format!("{cache} gets a gap"), || has_gap(cache, 1_000));
    }
}

#[test]
fn excluded_leader_keeps_the_lead_until_another_broker_can_commit() {
    let (Cluster { brokers: [leader, _, _], database }, network) = &Network::start();
    // The heartbeats of the other two report that their engines cannot commit.
    database.execute(
        "CREATE FUNCTION public.report_error() RETURNS trigger LANGUAGE plpgsql
         AS $$BEGIN NEW.error = 'cannot commit'; RETURN NEW; END$$;
         CREATE TRIGGER report_error BEFORE UPDATE ON queen.broker FOR EACH ROW
         WHEN (NEW.number <> 1) EXECUTE FUNCTION public.report_error()",
    );
    network.make_undialable(1);
    wait_for_readiness(leader, "excluded");

    let query = "SELECT heartbeats FROM queen.broker WHERE number = 1";
    let at_exclusion = select_count(database, query);
    eventually("it has had time to resign", || select_count(database, query) > at_exclusion + 8);
    assert_eq!(health(leader)["role"], "leader");
    assert_eq!(push(leader, "during"), "queued");

    database.execute("DROP TRIGGER report_error ON queen.broker");
    wait_for_health(leader, "role", "follower");
}

#[test]
fn broken_pair_is_reported_and_its_excluded_broker_can_serve_alone() {
    let (Cluster { brokers: [first, second, third], .. }, network) = &Network::start();
    let unmoved = first.queue_named(&name_with_owners(2, 1, 3));
    unmoved.push(&numbers(0..1));
    assert_eq!(push(first, "before"), "queued");

    network.separate(2, 3);
    wait_for_exclusion([first, second], &network.address(3));
    wait_for_readiness(third, "excluded");
    wait_until_served(&name_with_owners(3, 1, 3), second, first);
    assert_eq!(unmoved.pop_one("").payload, 0);
    drop(unmoved);

    network.wait_for_reason(second, 2, 3);
    network.wait_for_reason(third, 3, 2);
    assert_eq!(health(second)["status"], "degraded");
    assert_eq!(unreachable_peers(second), [network.address(3)]);
    assert!(unreachable_peers(first).is_empty());
    let members = first.cluster_brokers();
    let [from, to] = [1, 2].map(|index| members[index]["id"].as_str().unwrap());
    let cause = format!("Broker {from} cannot reach broker {to}.");
    eventually(&cause, || {
        let list = first.plain_client().get("/api/v1/activity/attention");
        list.text().contains(&cause) && list.text().contains(&format!("Broker {to} is excluded"))
    });

    first.kill();
    second.kill();
    wait_for_readiness(third, "ready");
    third.wait_for_brokers(1);
    wait_for_health(third, "status", "healthy");
    assert_eq!(health(third)["role"], "leader");
    assert_eq!(consume(third), ["before"]);
    wait_until_served(&name_with_owners(1, 2, 3), third, third);
}

#[test]
fn undialable_broker_is_excluded_and_a_wrong_address_halts_a_rollout() {
    let (Cluster { brokers: [first, second, third], database }, network) = &Network::start();
    network.make_undialable(2);
    wait_for_exclusion([first, third], &network.address(2));
    wait_for_readiness(second, "excluded");
    network.wait_for_reason(second, 1, 2);
    wait_until_served(&name_with_owners(2, 1, 3), first, third);

    second.terminate();
    first.wait_for_brokers(2);
    third.wait_for_brokers(2);
    let wrong_address = format!("127.0.0.1:{}", free_port());
    let builder = BrokerBuilder::any().on_database(database);
    let replacement = builder.set("QUEEN_ADVERTISE_ADDR", &wrong_address).start();
    eventually("the replacement is excluded", || {
        let status = readiness(&replacement);
        assert_ne!(status, "ready");
        status == "excluded"
    });
    wait_for_exclusion([first, third], &wrong_address);
    wait_until_served(&name_with_owners(4, 1, 4), first, third);
}

#[test]
fn queues_of_a_lost_broker_move_during_a_database_outage() {
    for stop in [Broker::kill, Broker::terminate] {
        let Cluster { brokers: [first, second, third], database } =
            &Cluster::start_on(Server::start().database(), |_, builder| builder.start());
        database.server().stop();
        stop(third);
        wait_until_served(&name_with_owners(3, 1, 3), first, second);
        assert_eq!([first, second].map(readiness), ["ready", "ready"]);
    }
}

#[test]
fn two_brokers_avoid_a_stalled_link_but_exclude_nobody() {
    let (Cluster { brokers: [owner, other], .. }, network) = &Network::start();
    let service = name_with_owners(1, 2, 2);
    let (mut near, mut far) = (owner.session(), other.session());
    far.serve(&service, json!({"slots": 9}));
    near.serve(&service, json!({"slots": 9}));

    network.separate(1, 2);
    network.wait_for_reason(owner, 1, 2);
    let calls = near.call_all((0..4).map(|number| Frame::call(&service, number)));
    for call in calls {
        near.echo();
        near.reply(call);
    }
    network.wait_for_reason(other, 2, 1);
    for broker in [owner, other] {
        assert_eq!(readiness(broker), "ready");
        assert!(excluded(broker).is_empty());
    }
}

#[test]
fn closed_link_is_a_gap_before_it_reopens() {
    let (Cluster { brokers: [_, other], .. }, network) = &Network::start();
    let mut session = other.session();
    let subscriber = session.subscribe(&name_with_owners(1, 2, 2), json!({"credit": 9}));
    session.assert_idle();
    network.make_undialable(1);
    session.expect_gap(subscriber);
}

#[test]
fn handler_is_cancelled_when_its_broker_reaches_neither_owner_nor_caller() {
    let (Cluster { brokers: [owner, other], .. }, network) = &Network::start();
    let service = name_with_owners(1, 2, 2);
    let (mut caller, mut worker) = (owner.session(), other.session());
    worker.serve(&service, json!({}));
    let call = caller.call(Frame::call(&service, "long").with_timeout_ms(600_000));
    let held = worker.next_call();

    network.make_undialable(1);
    caller.outcome(call).expect_failure(502, "worker_lost");
    worker.expect_cancel(&held);
}

#[test]
fn waiting_pops_are_returned_before_their_silent_link_closes() {
    let (Cluster { brokers: [owner, other], .. }, network) = &Network::start();
    let name = name_with_owners(1, 2, 2);
    let queue = owner.queue_named(&name);
    queue.configure(json!({}));
    let (mut durable, mut ephemeral) = (other.plain_client(), other.plain_client());
    durable.send("GET", LONG_POLL, None);
    wait_for_long_polls(owner, 1);
    ephemeral.send("GET", &queue.pop_target("autoAck=true&wait=true&timeout=60000"), None);
    eventually("the pop waits", || queue.waiting() == 1);

    network.separate(1, 2);
    wait_for_long_polls(owner, 0);
    eventually("the pop has ended", || queue.waiting() == 0);
    queue.push(&numbers(0..1));
    network.0.iter().for_each(|link| link.restore_dialers());

    // It is sent again after each stall, whereas a link that had closed would have failed it.
    wait_for_long_polls(owner, 1);
    network.separate(1, 2);
    wait_for_long_polls(owner, 0);
    network.0.iter().for_each(|link| link.restore_dialers());
    push(owner, "after");
    assert_eq!(payloads(&durable.read()), ["after"]);
    assert_eq!(ephemeral.read().expect(200)["messages"], json!([]));
    assert_eq!(queue.pop_one("").payload, 0);
}

#[test]
fn new_broker_is_ready_beside_one_with_a_wrong_address() {
    let database = Database::create();
    let plan = BrokerBuilder::any().on_database(&database);
    let _first = start_as(&plan.clone().set("QUEEN_ADVERTISE_ADDR", "127.0.0.1:1"), "leader");
    let second = plan.start();
    wait_for_readiness(&second, "ready");
    assert_eq!(second.cluster_brokers().len(), 2);
}

#[test]
#[ignore = "slow"]
fn broker_with_a_slow_name_is_excluded_only_once() {
    let database = Database::create();
    let plan = BrokerBuilder::any().on_database(&database).set("LD_PRELOAD", resolver::library());
    let (first, second) = (start_as(&plan, "leader"), start_as(&plan, "follower"));
    wait_for_readiness(&second, "ready");
    let port = free_port();
    let address = format!("{}:{port}", resolver::slow_name(4_000));
    let slow = plan.set("QUEEN_ADVERTISE_ADDR", &address).start_on(port).unwrap();
    wait_for_exclusion([&first, &second], &address);

    for peer in [&first, &second] {
        eventually("it has joined again", || excluded(peer).is_empty());
    }
    for peer in [&first, &second] {
        wait_until_served(&name_with_owners(4, 2, 4), peer, &slow);
        assert!(excluded(peer).is_empty());
    }
}

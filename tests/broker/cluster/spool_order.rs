//! A producer that alternates between brokers keeps its order through outages and changes of leader.

use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::thread::JoinHandle;

use queen_types::LogGroups;

use super::*;
use crate::durable::fixture::wait_until_disconnected;
use crate::support::link::Link;
use crate::support::wait_until_formed;

/// Pushes consecutive numbers to one partition, one at a time and to the brokers in turn, as behind a
/// load balancer. It repeats a failed push at the next broker.
struct Producer {
    tenant: Option<String>,
    brokers: Arc<Mutex<Vec<SocketAddr>>>,
    count: Arc<AtomicU64>,
    is_done: Arc<AtomicBool>,
    thread: Option<JoinHandle<()>>,
}

fn with_tenant(client: Client, tenant: Option<&str>) -> Client {
    tenant.into_iter().fold(client, |client, tenant| client.with_header("x-queen-tenant", tenant))
}

fn try_push(broker: SocketAddr, tenant: Option<&str>, number: u64) -> bool {
    let item = json!({"queue": "q", "payload": number, "transactionId": number.to_string()});
    let body = json!({"items": [item]}).to_string();
    Client::try_connect(broker).is_ok_and(|client| {
        let mut client = with_tenant(client, tenant);
        let request = client.request_bytes("POST", PUSH, Some(body.as_bytes()));
        client.try_send_raw(&request).is_ok() && client.try_read().is_ok_and(|it| it.status == 201)
    })
}

impl Producer {
    fn start(brokers: &[&Broker], tenant: Option<String>) -> Producer {
        let brokers = Arc::new(Mutex::new(Vec::from_iter(brokers.iter().map(|it| it.address()))));
        let (count, is_done) = (Arc::<AtomicU64>::default(), Arc::<AtomicBool>::default());
        let thread = std::thread::spawn({
            let (brokers, count, is_done) = (brokers.clone(), count.clone(), is_done.clone());
            let tenant = tenant.clone();
            move || {
                let mut turns = 0..;
                while !is_done.load(Ordering::Relaxed) {
                    eventually_within(WAIT_TIMEOUT, "a broker accepts the push", || {
                        let brokers = brokers.lock().unwrap().clone();
                        let broker = brokers[turns.next().unwrap() % brokers.len()];
                        try_push(broker, tenant.as_deref(), count.load(Ordering::Relaxed))
                    });
                    count.fetch_add(1, Ordering::Relaxed);
                }
            }
        });
        let producer = Producer { tenant, brokers, count, is_done, thread: Some(thread) };
        producer.wait_for_pushes();
        producer
    }

    #[track_caller]
    fn wait_for_pushes(&self) {
        let target = self.count.load(Ordering::Relaxed) + 12;
        eventually_within(WAIT_TIMEOUT, "the producer continues", || {
            self.count.load(Ordering::Relaxed) >= target
        });
    }

    /// Stops, and asserts that each number is stored once and in order.
    #[track_caller]
    fn check(mut self, brokers: &[&Broker]) {
        self.wait_for_pushes();
        self.is_done.store(true, Ordering::Relaxed);
        self.thread.take().unwrap().join().unwrap();
        brokers.iter().copied().for_each(wait_until_drained);
        let mut client = with_tenant(brokers[0].plain_client(), self.tenant.as_deref());
        let mut consumed = Vec::new();
        while let batch @ [_, ..] = &payloads(&client.get(&format!("{POP}&autoAck=true")))[..] {
            consumed.extend(batch.iter().map(|number| number.as_u64().unwrap()));
        }
        assert_eq!(consumed.len() as u64, self.count.load(Ordering::Relaxed));
        if let Some(first) = consumed.iter().zip(0..).position(|(&number, index)| number != index) {
            panic!("reordered: {:?}", Vec::from_iter(consumed[first..].iter().take(20)));
        }
    }
}

impl Drop for Producer {
    fn drop(&mut self) {
        self.is_done.store(true, Ordering::Relaxed);
    }
}

fn set_paused(brokers: &[&Broker], enabled: bool) {
    for broker in brokers {
        let body = json!({"enabled": enabled});
        broker.plain_client().post("/api/v1/system/maintenance", &body).expect(200);
    }
}

fn push_in_transaction(broker: &Broker, queue: &str) -> Response {
    let push = json!({"type": "push", "items": [{"queue": queue, "payload": "transaction"}]});
    broker.plain_client().post("/api/v1/transaction", &json!({"operations": [push]}))
}

/// The first broker is the leader, and reaches PostgreSQL through the link.
fn start_with_database_link<const COUNT: usize>() -> (Cluster<COUNT>, Arc<Link>) {
    let (database, link) = (Database::create(), Link::start());
    link.set_target(database.port());
    let url = database.proxy_url(link.port);
    let cluster = Cluster::start_on(database, |index, plan| {
        if index == 0 { plan.set("DATABASE_URL", &url) } else { plan }.start()
    });
    (cluster, link)
}

#[test]
fn database_restart_keeps_the_order() {
    let pair = Pair::start_on_dedicated_server();
    let brokers = [&pair.leader, &pair.follower];
    let producer = Producer::start(&brokers, None);
    pair.database.server().stop();
    brokers.into_iter().for_each(wait_until_disconnected);
    producer.wait_for_pushes();
    pair.database.server().restart();
    brokers.into_iter().for_each(wait_until_connected);
    producer.check(&brokers);
}

#[test]
fn full_spool_of_the_leader_rejects_forwarded_pushes_in_an_outage() {
    let database = Server::start().database();
    let plan = BrokerBuilder::any().on_database(&database).set("QUEEN_SPOOL_MAX_BYTES", 1 << 20);
    let pair = Pair::start_on(plan, database);
    pair.database.server().stop_immediately();
    [&pair.leader, &pair.follower].into_iter().for_each(wait_until_disconnected);
    assert_eq!(push(&pair.leader, "x".repeat(600_000)), "buffered");
    let rejected = pair.follower.plain_client().post(PUSH, &push_body("x".repeat(600_000)));
    rejected.assert_error(503, "durable_unavailable");
    assert!(rejected.text().contains("is full"), "{rejected:?}");
    assert_eq!(health(&pair.follower).get("buffered"), None);
}

#[test]
fn leader_that_alone_loses_the_database_hands_over_in_order() {
    let (cluster, link) = start_with_database_link::<3>();
    let brokers @ [former, second, _] = cluster.brokers.each_ref();
    let producer = Producer::start(&brokers, None);
    link.set_blocked(true);
    link.cut();
    wait_for_health(former, "role", "follower");
    producer.wait_for_pushes();
    eventually_within(WAIT_TIMEOUT, "its spool is replayed through its successor", || {
        health(former).get("buffered").is_none()
    });
    wait_until_drained(second);
    link.set_blocked(false);
    producer.check(&brokers);
}

#[test]
fn rolling_restart_in_a_pause_keeps_the_order() {
    let mut cluster = Cluster::<3>::start();
    set_paused(&cluster.brokers.each_ref(), true);
    let producer = Producer::start(&cluster.brokers.each_ref(), None);
    for index in (0..3).rev() {
        cluster.brokers[index].terminate();
        producer.wait_for_pushes();
        cluster.brokers[index] = cluster.brokers[index].restart();
        wait_until_formed(&cluster.brokers.each_ref());
        producer.wait_for_pushes();
    }
    set_paused(&[&cluster.brokers[0]], false);
    producer.check(&cluster.brokers.each_ref());
}

#[test]
fn resume_during_the_restart_of_the_leader_keeps_the_order() {
    let pair = Pair::start();
    pair.pause_pushes(true);
    assert_eq!(push(&pair.follower, 0), "buffered");
    pair.leader.terminate();
    wait_for_health(&pair.follower, "role", "leader");
    set_paused(&[&pair.follower], false);
    assert_eq!(push(&pair.follower, 1), "buffered");
    push_in_transaction(&pair.follower, "other").expect(200);
    let former = pair.leader.restart();
    [&former, &pair.follower].into_iter().for_each(wait_until_drained);
    assert_eq!(consume(&former), [0, 1]);
}

#[test]
fn broker_that_takes_over_a_log_group_keeps_the_order() {
    let database = Database::create();
    let plan = BrokerBuilder::any().on_database(&database).set("QUEEN_TENANCY_HEADER", "on");
    let plan = plan.set("QUEEN_LOG_GROUPS", 2);
    let first = start_as(&plan, "leader");
    set_paused(&[&first], true);
    let tenants = [0, 1].map(|group| LogGroups(2).any_tenant(group).to_string());
    let producers = tenants.map(|tenant| Producer::start(&[&first], Some(tenant)));
    let second = plan.spawn();
    for producer in &producers {
        producer.brokers.lock().unwrap().push(second.address());
    }
    eventually_within(WAIT_TIMEOUT, "the broker has started", || second.is_healthy());
    wait_for_health(&second, "role", "leader");
    producers.iter().for_each(Producer::wait_for_pushes);
    set_paused(&[&first, &second], false);
    producers.into_iter().for_each(|producer| producer.check(&[&first, &second]));
}

/// Pushes are paused. The second broker has spooled message 1, and the leader messages 0, 2, 3 and 4.
fn start_with_two_spools() -> (Cluster<2>, Arc<Link>) {
    let link = Link::start();
    let cluster = Cluster::start_on(Database::create(), |index, plan| {
        if index == 0 { plan.start_behind(&link) } else { start_as(&plan, "follower") }
    });
    let brokers @ [leader, follower] = cluster.brokers.each_ref();
    set_paused(&brokers, true);
    assert_eq!(push(follower, 0), "buffered");
    link.set_blocked(true);
    link.cut();
    wait_for_health(follower, "status", "degraded");
    assert_eq!(push(follower, 1), "buffered");
    link.set_blocked(false);
    leader.wait_for_log("another broker has a spool");
    wait_until_connected(follower);
    for (number, broker) in [(2, leader), (3, follower), (4, leader)] {
        assert_eq!(push(broker, number), "buffered");
    }
    (cluster, link)
}

#[test]
fn push_that_a_follower_has_spooled_keeps_its_place_in_the_spool_of_the_leader() {
    let (cluster, _link) = start_with_two_spools();
    let brokers = cluster.brokers.each_ref();
    set_paused(&brokers, false);
    brokers.into_iter().for_each(wait_until_drained);
    assert_eq!(consume(brokers[0]), [0, 1, 2, 3, 4]);
}

#[test]
#[ignore = "slow"]
fn blocked_spool_of_a_follower_does_not_stop_the_replay_of_the_leader() {
    let (cluster, _link) = start_with_two_spools();
    let brokers @ [leader, follower] = cluster.brokers.each_ref();
    let [spool, moved] = ["spool", "moved"].map(|name| follower.data_dir().join(name));
    std::fs::rename(&spool, &moved).unwrap();
    set_paused(&brokers, false);
    follower.wait_for_log("spool replay failed");
    wait_until_drained(leader);
    std::fs::rename(&moved, &spool).unwrap();
    wait_until_drained(follower);
    assert_eq!(consume(leader), [0, 2, 3, 4, 1]);
}

#[test]
fn resume_takes_effect_once_the_spools_are_replayed() {
    let mut pair = Pair::start();
    pair.pause_pushes(true);
    for number in 0..3 {
        assert_eq!(push(&pair.leader, number), "buffered");
        pair = pair.swap_roles();
    }
    let brokers = [&pair.leader, &pair.follower];
    // No replay can read its position.
    let mut lock = pair.database.client();
    lock.batch_execute("BEGIN; LOCK queen.durable_spool").unwrap();
    pair.pause_pushes(false);
    for broker in brokers {
        eventually_within(WAIT_TIMEOUT, "the status names the replay", || {
            let health = health(broker);
            let reason = health["reason"].to_string();
            health["status"] == "degraded" && reason.contains("wait for the replay of the spool")
        });
    }
    drop(lock);
    brokers.into_iter().for_each(wait_until_drained);
    push_in_transaction(&pair.leader, "q").expect(200);
    assert_eq!(consume(&pair.leader), [json!(0), json!(1), json!(2), json!("transaction")]);
    assert!(!pair.leader.output().contains("is silent"), "a timeout has ended the wait");
}

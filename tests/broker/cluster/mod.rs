//! Several brokers on one database: election, forwarding and the peer protocol.

mod buffers;
mod departed;
mod disconnects;
mod draining;
mod election;
mod ephemeral;
mod exclusion;
mod forwarding;
mod log_groups;
mod long_polls;
mod pause;
mod peers;
mod pipelining;
mod slow_database;
mod slow_links;
mod slow_names;
mod spool_order;
mod stalls;
mod tls;

use serde_json::{Value, json};

use crate::durable::fixture::{WAIT_TIMEOUT, wait_until_connected, wait_until_drained};
use crate::support::{
    Broker, BrokerBuilder, Client, Cluster, Database, Response, Server, eventually_within,
};

const PUSH: &str = "/api/v1/push";
const POP: &str = "/api/v1/pop/queue/q?batch=1000";
const LONG_POLL: &str = "/api/v1/pop/queue/q?wait=true&timeout=60000";

/// The brokers of a [`Cluster`], named after their initial roles.
struct Pair {
    follower: Broker,
    leader: Broker,
    plan: BrokerBuilder,
    database: Database,
}

impl Pair {
    fn start() -> Pair {
        Pair::start_with(BrokerBuilder::any())
    }

    fn start_with(plan: BrokerBuilder) -> Pair {
        let database = Database::create();
        Pair::start_on(plan.on_database(&database), database)
    }

    fn start_on_dedicated_server() -> Pair {
        let database = Server::start().database();
        Pair::start_on(BrokerBuilder::any().on_database(&database), database)
    }

    fn start_on(plan: BrokerBuilder, database: Database) -> Pair {
        let start = |index, _| start_as(&plan, ["leader", "follower"][index]);
        Pair::new(Cluster::start_on(database, start), plan)
    }

    fn new(cluster: Cluster<2>, plan: BrokerBuilder) -> Pair {
        let Cluster { brokers: [leader, follower], database } = cluster;
        Pair { follower, leader, plan, database }
    }

    /// Diverts all pushes to the spool, or ends that.
    fn pause_pushes(&self, enabled: bool) {
        for broker in [&self.leader, &self.follower] {
            let body = json!({"enabled": enabled});
            broker.plain_client().post("/api/v1/system/maintenance", &body).expect(200);
        }
    }

    /// Restarts the leader, which returns as a follower with its spool.
    fn swap_roles(self) -> Pair {
        self.leader.terminate();
        wait_for_health(&self.follower, "role", "leader");
        let follower = self.leader.restart();
        crate::support::wait_until_formed(&[&self.follower, &follower]);
        wait_until_connected(&follower);
        Pair { leader: self.follower, follower, ..self }
    }

    /// Waits until the other broker has left or is stopping, which must not take the failure timeout.
    /// That lasts 20 heartbeats of `survivor`, and a busy machine only makes them fewer.
    #[track_caller]
    fn assert_departure_is_noticed(&self, survivor: &Broker) {
        self.assert_departure_within(16, survivor);
    }

    #[track_caller]
    fn assert_departure_within(&self, heartbeats: i64, survivor: &Broker) {
        let query = "SELECT heartbeats FROM queen.broker WHERE address = $1
            AND EXISTS (SELECT FROM queen.broker WHERE address <> $1 AND NOT is_stopping)";
        let (mut client, mut first) = (self.database.client(), None);
        eventually_within(WAIT_TIMEOUT, "the other broker has left", || {
            let Some(row) = client.query_opt(query, &[&survivor.address().to_string()]).unwrap()
            else {
                return true;
            };
            let count: i64 = row.get(0);
            assert!(count - *first.get_or_insert(count) < heartbeats, "it is still a member");
            false
        });
    }

    /// Starts a long poll at the follower and waits until it is parked at the leader.
    fn start_long_poll(&self) -> Client {
        let mut client = self.follower.plain_client();
        client.send("GET", LONG_POLL, None);
        wait_for_long_polls(&self.leader, 1);
        client
    }
}

/// Starts a broker, which must know its role by the time it responds.
#[track_caller]
fn start_as(plan: &BrokerBuilder, role: &str) -> Broker {
    let broker = plan.clone().start();
    assert_eq!(health(&broker)["role"], role, "{}", broker.output());
    wait_until_connected(&broker);
    broker
}

fn health(broker: &Broker) -> Value {
    broker.plain_client().get("/health").expect(200)
}

#[track_caller]
fn wait_for_health(broker: &Broker, key: &str, value: &str) {
    eventually_within(WAIT_TIMEOUT, &format!("{key} is {value}"), || health(broker)[key] == value);
}

#[track_caller]
fn wait_for_long_polls(broker: &Broker, count: u32) {
    eventually_within(WAIT_TIMEOUT, &format!("{count} long polls are parked"), || {
        broker.sample(r#"queen_parked_long_polls{queue="*"}"#) == f64::from(count)
    });
}

#[track_caller]
fn wait_until_blocked_by(lock_holder: &mut postgres::Client) {
    eventually_within(WAIT_TIMEOUT, "a statement waits for the lock", || {
        let blocked = "SELECT FROM pg_locks \
            WHERE NOT granted AND pg_backend_pid() = ANY (pg_blocking_pids(pid))";
        !lock_holder.query(blocked, &[]).unwrap().is_empty()
    });
}

fn select_count(database: &Database, query: &str) -> i64 {
    database.client().query_one(query, &[]).unwrap().get(0)
}

fn push_body(payload: impl Into<Value>) -> Value {
    json!({"items": [{"queue": "q", "payload": payload.into()}]})
}

/// Pushes one message and returns its status.
#[track_caller]
fn push(broker: &Broker, payload: impl Into<Value>) -> Value {
    broker.plain_client().post(PUSH, &push_body(payload)).expect(201)[0]["status"].take()
}

/// Consumes the available messages and returns their payloads.
#[track_caller]
fn consume(broker: &Broker) -> Vec<Value> {
    payloads(&broker.plain_client().get(&format!("{POP}&autoAck=true")))
}

#[track_caller]
fn payloads(response: &Response) -> Vec<Value> {
    if response.status == 204 {
        return Vec::new();
    }
    let body = response.expect(200);
    body["messages"].as_array().unwrap().iter().map(|message| message["data"].clone()).collect()
}

/// Pushes one message to each of the given partitions.
fn fill_partitions(client: &mut Client, partitions: std::ops::Range<u32>) {
    let item = |number| json!({"queue": "q", "partition": format!("p{number}"), "payload": number});
    let items: Vec<Value> = partitions.map(item).collect();
    for items in items.chunks(1_000) {
        assert_eq!(client.post(PUSH, &json!({"items": items})).expect(201)[0]["status"], "queued");
    }
}

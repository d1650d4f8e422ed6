//! Options, messages, cursors, leases, dead letters and dedup state survive every kind of restart.

use serde_json::{Value, json};

use crate::durable::fixture::{
    WAIT_TIMEOUT, durable_broker, wait_until_connected, wait_until_disconnected,
};
use crate::support::restart::{RestartKind, RestartScenario};
use crate::support::{Broker, Database, Response, Server, eventually_within, unique};

/// A queue in a known state, to be verified after a restart.
struct SeededQueue {
    queue: String,
    first_id: Value,
    leased: Value,
}

impl SeededQueue {
    /// Pushes 1 to 4 to partition `p`, and 5 and 6 to `r`. Group `g` acks 1, dead-letters 2 and
    /// leases 3.
    #[track_caller]
    fn create(broker: &Broker) -> SeededQueue {
        let mut seeded =
            SeededQueue { queue: unique("survivor"), first_id: Value::Null, leased: Value::Null };
        let options = json!({"leaseTime": 300, "retryLimit": 7});
        let configure = json!({"queue": seeded.queue, "options": options});
        post(broker, "configure", &configure).expect(200);
        for (partition, numbers) in [("p", 1..=4), ("r", 5..=6)] {
            for number in numbers {
                let id = seeded.push(broker, partition, number)["message_id"].clone();
                if number == 1 {
                    seeded.first_id = id;
                }
            }
        }
        for status in ["completed", "dlq"] {
            let message = seeded.pop_one(broker);
            seeded.ack(broker, &message, status);
        }
        seeded.leased = seeded.pop_one(broker);
        assert_eq!(seeded.leased["data"], 3);
        seeded
    }

    /// Uses `number` as both payload and transaction id.
    #[track_caller]
    fn push(&self, broker: &Broker, partition: &str, number: u64) -> Value {
        let item = json!({
            "queue": self.queue, "partition": partition, "payload": number,
            "transactionId": number.to_string(),
        });
        post(broker, "push", &json!({"items": [item]})).expect(201)[0].clone()
    }

    #[track_caller]
    fn pop(&self, broker: &Broker, query: &str) -> Vec<Value> {
        let path = format!("/api/v1/pop/queue/{}?{query}", self.queue);
        let response = broker.plain_client().get(&path);
        if response.status == 204 {
            return Vec::new();
        }
        let popped = response.expect(200);
        popped["messages"].as_array().unwrap().clone()
    }

    #[track_caller]
    fn pop_one(&self, broker: &Broker) -> Value {
        let path = format!("/api/v1/pop/queue/{}/partition/p", self.queue);
        let query = "consumerGroup=g&subscriptionMode=all&batch=1";
        let response = broker.plain_client().get(&format!("{path}?{query}"));
        response.expect(200)["messages"][0].clone()
    }

    #[track_caller]
    fn ack(&self, broker: &Broker, message: &Value, status: &str) {
        let ack = json!({
            "transactionId": message["transactionId"], "partitionId": message["partitionId"],
            "leaseId": message["leaseId"], "consumerGroup": "g", "status": status,
        });
        let outcome = post(broker, "ack", &ack).expect(200);
        assert_eq!(outcome[0]["success"], true, "{outcome}");
    }

    #[track_caller]
    fn assert_unchanged(&self, broker: &Broker) {
        let listed = get(broker, &format!("resources/queues/{}", self.queue)).expect(200);
        let options = &listed["options"];
        assert_eq!((&options["leaseTime"], &options["retryLimit"]), (&json!(300), &json!(7)));
        let group_query = "consumerGroup=g&subscriptionMode=all&partitions=10&autoAck=true";
        assert_eq!(
            numbers(&self.pop(broker, group_query)),
            [5, 6],
            "partition p must still be leased"
        );
        self.ack(broker, &self.leased, "completed");
        assert_eq!(numbers(&self.pop(broker, group_query)), [4]);
        let dead_letters = get(broker, &format!("dlq?queue={}", self.queue)).expect(200);
        assert_eq!(dead_letters["total"], 1, "{dead_letters}");
        assert_eq!(dead_letters["messages"][0]["transactionId"], "2", "{dead_letters}");
        let repeated = self.push(broker, "p", 1);
        assert_eq!(
            (&repeated["status"], &repeated["message_id"]),
            (&json!("duplicate"), &self.first_id)
        );
        let all = "consumerGroup=audit&subscriptionMode=all&partitions=10&autoAck=true";
        let mut by_partition = [Vec::new(), Vec::new()];
        for message in self.pop(broker, all) {
            let partition = usize::from(message["partition"] == "r");
            by_partition[partition].extend(message["data"].as_u64());
        }
        assert_eq!(by_partition, [vec![1, 2, 3, 4], vec![5, 6]]);
    }
}

fn post(broker: &Broker, path: &str, body: &Value) -> Response {
    broker.plain_client().post(&format!("/api/v1/{path}"), body)
}

fn get(broker: &Broker, path: &str) -> Response {
    broker.plain_client().get(&format!("/api/v1/{path}"))
}

fn numbers(messages: &[Value]) -> Vec<u64> {
    let number = |message: &Value| message["data"].as_u64();
    messages.iter().filter_map(number).collect()
}

#[track_caller]
fn assert_survives(end: RestartKind) {
    let database = Database::create();
    let scenario = RestartScenario::begin(end, durable_broker(&database));
    wait_until_connected(&scenario.broker);
    let seeded = SeededQueue::create(&scenario.broker);
    let next = scenario.end();
    eventually_within(WAIT_TIMEOUT, "the replacement leads", || {
        // The role changes before the term starts.
        next.plain_client().get("/health").json()["role"] == "leader"
            && get(&next, "pop/queue/empty").status == 204
    });
    wait_until_connected(&next);
    seeded.assert_unchanged(&next);
}

#[test]
fn state_survives_clean_exit() {
    assert_survives(RestartKind::CleanExit);
}

#[test]
fn state_survives_crash() {
    assert_survives(RestartKind::Crash);
}

#[test]
fn state_survives_deploy() {
    assert_survives(RestartKind::Deploy);
}

#[test]
fn state_survives_broker_failover() {
    assert_survives(RestartKind::Failover);
}

#[test]
fn state_survives_postgres_restart() {
    let database = Server::start().database();
    let broker = durable_broker(&database).start();
    wait_until_connected(&broker);
    let seeded = SeededQueue::create(&broker);
    database.server().stop();
    wait_until_disconnected(&broker);
    database.server().restart();
    wait_until_connected(&broker);
    seeded.assert_unchanged(&broker);
}

#[test]
fn multi_queue_lease_survives_configure_and_kill() {
    let database = Database::create();
    let broker = durable_broker(&database).start();
    wait_until_connected(&broker);
    let queues = ["shop.a", "shop.b", "shop.c"];
    let push = |broker: &Broker, queues: &[&str]| {
        let item = |queue: &&str| json!({"queue": queue, "payload": 1});
        let items: Vec<Value> = queues.iter().map(item).collect();
        post(broker, "push", &json!({"items": items})).expect(201);
    };
    let configure = |broker: &Broker| {
        for queue in queues {
            let options = json!({"leaseTime": 60});
            let body = json!({"queue": queue, "namespace": "shop", "options": options});
            post(broker, "configure", &body).expect(200);
        }
    };
    let extend = |broker: &Broker, lease: &Value| {
        let path = format!("lease/{}/extend", lease.as_str().unwrap());
        let extended = post(broker, &path, &json!({"seconds": 300})).expect(200);
        assert_eq!(
            (&extended["success"], &extended["renewed"]),
            (&json!(true), &json!(3)),
            "{extended}"
        );
    };
    configure(&broker);
    push(&broker, &queues);
    let discover = "pop?namespace=shop&consumerGroup=g&subscriptionMode=all&partitions=10&batch=10";
    let popped = get(&broker, discover).expect(200);
    let messages = popped["messages"].as_array().unwrap();
    assert_eq!(messages.len(), 3, "{popped}");
    let lease = &messages[0]["leaseId"];
    configure(&broker);
    push(&broker, &queues[..1]);
    extend(&broker, lease);
    broker.kill();
    let next = broker.restart();
    wait_until_connected(&next);
    push(&next, &queues[..1]);
    extend(&next, lease);
    assert_eq!(get(&next, discover).status, 204);
}

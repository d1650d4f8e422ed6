//! Conditional writes of policies.

use serde_json::{Value, json};

use super::sync::shared_cluster;
use crate::support::{Broker, BrokerBuilder, unique};

/// Each write goes to the other broker, which may not have seen the previous one yet.
fn check_preconditions([first, second]: [&Broker; 2]) {
    let name = unique("conditional");
    let put = |broker: &Broker, ttl_ms: u64, mut body: Value| {
        body["pattern"] = json!(format!("^{name}$"));
        body["definition"] = json!({"message-ttl": ttl_ms, "leaseTime": 5});
        broker.put_policy(&name, &body)
    };
    let created = put(first, 1, json!({"mustNotExist": true})).expect(200);
    put(second, 2, json!({"mustNotExist": true})).assert_error(409, "policy_conflict");
    let edited = put(second, 2, json!({"expected": created})).expect(200);
    put(first, 3, json!({"expected": created})).assert_error(409, "policy_conflict");
    let path = format!("/api/v1/policies/{name}");
    assert_eq!(first.client().get(&path).expect(200), edited);
    assert_eq!(put(first, 2, json!({"expected": created})).expect(200), edited, "a retry");
    put(first, 3, json!({"expected": edited, "mustNotExist": true})).expect(400);

    let replaced = put(second, 4, json!({})).expect(200);
    first.client().delete(&path).expect(200);
    put(second, 5, json!({"expected": replaced})).assert_error(404, "policy_not_found");
    second.client().get(&path).assert_error(404, "policy_not_found");
}

#[test]
fn conditional_write_keeps_the_change_of_another_client() {
    check_preconditions(shared_cluster().brokers.each_ref());
    let broker = BrokerBuilder::any().set("QUEEN_DURABLE", "off").start();
    check_preconditions([&broker, &broker]);
}

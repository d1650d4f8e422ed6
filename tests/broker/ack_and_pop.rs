//! `POST /api/v1/ack/next/{queue}`: acks that also pop the next messages.

use crate::tenant::*;

/// Pushes one message to each of these partitions of `q`, and pops the first.
fn start_work(tenant: &Tenant, partitions: &[&str]) -> Value {
    for name in partitions {
        let item = json!({"queue": "q", "partition": name, "transactionId": name, "payload": 1});
        tenant.post("push", json!({"items": [item]})).expect(201);
    }
    tenant.pop("q", "consumerGroup=g&subscriptionMode=all")[0].take()
}

#[track_caller]
fn ack_and_pop(tenant: &Tenant, message: &Value, query: &str) -> Value {
    let ack = json!({
        "transactionId": message["transactionId"], "partitionId": message["partitionId"],
        "leaseId": message["leaseId"],
    });
    let path = format!("ack/next/q?consumerGroup=g&{query}");
    tenant.post(&path, json!({"acknowledgments": [ack]})).expect(200)
}

/// Whether the ack was accepted, and the number of messages.
fn summary(response: &Value) -> (bool, usize) {
    (response["results"][0]["success"] == true, response["messages"].as_array().unwrap().len())
}

#[test]
fn next_messages_are_leased_only_if_the_acks_are_accepted() {
    let tenant = Tenant::new();
    let first = start_work(&tenant, &["a", "b", "c", "d"]);
    let mut response = ack_and_pop(&tenant, &first, "partitions=2");
    assert_eq!(summary(&response), (true, 2));
    assert_eq!(summary(&ack_and_pop(&tenant, &first, "")), (false, 0));

    let [second, third] = [0, 1].map(|index| response["messages"][index].take());
    assert_eq!(summary(&ack_and_pop(&tenant, &second, "partitions=9")), (true, 1));
    assert_eq!(summary(&ack_and_pop(&tenant, &third, "")), (true, 0));
    for query in ["wait=true", "autoAck=true", "subscriptionMode=all"] {
        tenant.post(&format!("ack/next/q?{query}"), json!({"acknowledgments": []})).expect(400);
    }
}

#[test]
fn acks_do_not_depend_on_the_pop() {
    let mut fixture = start(&[]);
    let mut tenant = Tenant::on(&fixture.broker);
    let first = start_work(&tenant, &["a", "b", "c", "d"]);
    tenant.restart(&mut fixture, &[]);
    assert_eq!(summary(&ack_and_pop(&tenant, &first, "")), (true, 0), "the cache is cold");

    let second = tenant.pop("q", "consumerGroup=g")[0].take();
    let pause = |enabled: bool| {
        tenant.post("system/maintenance/pop", json!({"enabled": enabled})).expect(200);
    };
    pause(true);
    assert_eq!(summary(&ack_and_pop(&tenant, &second, "")), (true, 0), "pops are paused");
    pause(false);

    let body = json!({"acknowledgments": []});
    let response = tenant.post("ack/next/q?consumerGroup=unknown", body).expect(200);
    assert_eq!(response, json!({"results": [], "messages": []}));
    let rest = tenant.pop("q", "consumerGroup=g&partitions=9");
    assert_eq!(rest.as_array().unwrap().len(), 2);
}

#[test]
fn waiting_pop_of_the_same_group_gets_the_released_partition() {
    let fixture = start(&[]);
    let tenant = Tenant::on(&fixture.broker);
    let items = numbered(3, |id| json!({"queue": "q", "transactionId": id, "payload": 1}));
    tenant.post("push", json!({"items": items})).expect(201);
    let first = tenant.pop("q", "consumerGroup=g&subscriptionMode=all&batch=1")[0].take();
    let park = |group: &str, waiting: f64| {
        let mut client =
            Client::connect(fixture.broker.address()).with_header("x-queen-tenant", &tenant.id);
        let query = format!("consumerGroup={group}&subscriptionMode=new&wait=true&timeout=60000");
        client.send("GET", &format!("/api/v1/pop/queue/q?{query}"), None);
        eventually_within(WAIT_TIMEOUT, "the pop is parked", || {
            fixture.broker.sample(r#"queen_parked_long_polls{queue="*"}"#) == waiting
        });
        client
    };

    let _other_group = park("other", 1.0);
    let response = ack_and_pop(&tenant, &first, "batch=1");
    assert_eq!(summary(&response), (true, 1));

    let mut idle_worker = park("g", 2.0);
    assert_eq!(summary(&ack_and_pop(&tenant, &response["messages"][0], "batch=1")), (true, 0));
    assert_eq!(idle_worker.read().expect(200)["messages"][0]["offset"], 2);
}

#[test]
fn limited_deliveries_are_left_to_a_plain_pop() {
    let tenant = Tenant::new();
    tenant.post("configure", json!({"queue": "q", "options": {"maxDeliveries": 1}})).expect(200);
    let first = start_work(&tenant, &["a", "b"]);
    assert_eq!(summary(&ack_and_pop(&tenant, &first, "")), (true, 0));
    assert_eq!(tenant.pop("q", "consumerGroup=g")[0]["deliveryAttempt"], 1);
}

#[test]
fn large_messages_are_left_to_a_plain_pop() {
    let tenant = Tenant::new();
    let first = start_work(&tenant, &["a"]);
    for (name, bytes) in [("b", MIB / 3), ("c", 2 * MIB)] {
        let item = json!({"queue": "q", "partition": name, "payload": string_of(bytes)});
        tenant.post("push", json!({"items": [item]})).expect(201);
    }
    let response = ack_and_pop(&tenant, &first, "partitions=9");
    assert_eq!(summary(&response), (true, 1));
    assert_eq!(summary(&ack_and_pop(&tenant, &response["messages"][0], "")), (true, 0));
    assert_eq!(tenant.pop("q", "consumerGroup=g")[0]["partition"], "c");
}

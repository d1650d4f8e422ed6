//! A request takes effect after those before it on its connection, on whichever shard or broker.

use super::*;
use crate::support::queue::{name_with_owners, numbers};
use crate::support::{Queue, eventually};

const EPHEMERAL: &str = "/api/v1/ephemeral";

type Request = (&'static str, String, Option<Value>);

/// Sends the requests in one write, and returns their responses.
fn pipeline<const COUNT: usize>(broker: &Broker, requests: [Request; COUNT]) -> [Response; COUNT] {
    let mut client = broker.plain_client();
    let encoded = requests.map(|(method, target, body)| {
        let body = body.map(|body| body.to_string());
        client.request_bytes(method, &target, body.as_deref().map(str::as_bytes))
    });
    client.send_raw(&encoded.concat());
    [(); COUNT].map(|()| client.read())
}

fn post(path: &str, body: Value) -> Request {
    ("POST", format!("{EPHEMERAL}/{path}"), Some(body))
}

fn push_to(queue: &Queue, partition: &str, payload: &Value) -> Request {
    post(
        "push",
        json!({"queue": queue.name, "partition": partition, "messages": [{"payload": payload}]}),
    )
}

fn check_ephemeral_order(broker: &Broker, queue: &Queue, partition: &str, payload: &Value) {
    let push = || push_to(queue, partition, payload);
    let assert_stored = |[earlier, push]: [Response; 2]| {
        assert!(earlier.status < 300 && push.status == 201, "{earlier:?} {push:?}");
        assert!(queue.pop_payloads("autoAck=true&batch=9") == [payload.clone()], "it is lost");
    };
    queue.configure(json!({}));
    let delete = ("DELETE", format!("{EPHEMERAL}/queue/{}", queue.name), None);
    assert_stored(pipeline(broker, [delete, push()]));
    assert_stored(pipeline(broker, [post("reset", json!({"queue": queue.name})), push()]));

    let [_, pop] = pipeline(broker, [push(), ("GET", queue.pop_target("autoAck=true"), None)]);
    assert!(pop.expect(200)["messages"][0]["payload"] == *payload, "the pop has missed the push");

    queue.push(&numbers(0..1));
    let configure = post("configure", json!({"queue": queue.name, "options": {"maxLength": 1}}));
    let [_, rejected] = pipeline(broker, [configure, push()]);
    rejected.assert_error(429, "queue_full");
    queue.delete();
}

#[test]
fn ephemeral_requests_take_effect_in_order() {
    let pair = Pair::start_with(BrokerBuilder::any().set("QUEEN_SHARDS", 4));
    // The large push is decoded on another thread.
    let payloads = [json!(1), json!(2), json!(3), json!("x".repeat(300_000))];
    for (owner, other) in [(1, 2), (2, 1)] {
        for (partition, payload) in ["a", "b", "c", "d"].into_iter().zip(&payloads) {
            let queue = pair.leader.queue_named(&name_with_owners(owner, other, 2));
            check_ephemeral_order(&pair.leader, &queue, partition, payload);
        }
    }
}

#[test]
fn durable_requests_take_effect_in_order() {
    let pair = Pair::start();
    let push = |number| ("POST", PUSH.to_owned(), Some(push_body(number)));
    let get = |target: &str| ("GET", target.to_owned(), None);
    for broker in [&pair.leader, &pair.follower] {
        let [.., stored, popped, _, _, kept] = pipeline(
            broker,
            [
                push(1),
                push(2),
                get("/api/v1/messages?queue=q"),
                get(&format!("{POP}&autoAck=true")),
                ("DELETE", "/api/v1/resources/queues/q".to_owned(), None),
                push(3),
                get(&format!("{POP}&autoAck=true")),
            ],
        );
        assert_eq!(stored.expect(200)["messages"].as_array().unwrap().len(), 2);
        assert_eq!(payloads(&popped), [1, 2]);
        assert_eq!(payloads(&kept), [3]);

        let [long_poll, _] =
            pipeline(broker, [get(&format!("{POP}&wait=true&timeout=50")), push(4)]);
        assert_eq!(long_poll.status, 204);
        assert_eq!(consume(broker), [4]);
        broker.plain_client().delete("/api/v1/resources/queues/q").expect(200);
    }
}

#[test]
fn writes_of_a_client_that_closes_without_reading_all_run() {
    let broker = BrokerBuilder::any().set("QUEEN_SHARDS", 4).start();
    let queue = broker.queue("unread");
    let mut client = broker.plain_client();
    let mut bytes = Vec::new();
    for partition in 0..20 {
        let configure = post("configure", json!({"queue": queue.name, "options": {}}));
        for (method, target, body) in
            [configure, push_to(&queue, &partition.to_string(), &json!(1))]
        {
            bytes.extend(client.request_bytes(
                method,
                &target,
                Some(body.unwrap().to_string().as_bytes()),
            ));
        }
    }
    client.send_raw(&bytes);
    drop(client);
    eventually("all pushes are stored", || queue.row().is_some_and(|row| row["depth"] == 20));
}

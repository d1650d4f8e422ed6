//! Request/reply with a new inbox for each request, on a broker with little memory.

use std::ops::Range;

use serde_json::json;

use crate::support::{Broker, BrokerBuilder, Client, Response};

const PUSH: &str = "/api/v1/ephemeral/push";

/// About 4,000 inboxes fit.
fn small_broker() -> Broker {
    BrokerBuilder::any().set("QUEEN_EPHEMERAL_MAX_BYTES", 8 << 20).start()
}

fn reply(client: &mut Client, number: usize) -> Response {
    client
        .post(PUSH, &json!({"queue": format!("inbox.{number}"), "messages": [{"payload": number}]}))
}

#[test]
fn used_inboxes_never_fill_the_broker() {
    let broker = small_broker();
    let mut client = broker.client();
    for number in 0..8_000 {
        reply(&mut client, number).expect(201);
        let pop = format!("/api/v1/ephemeral/pop?queue=inbox.{number}&wait=true&autoAck=true");
        assert_eq!(client.get(&pop).expect(200)["messages"][0]["payload"], number);
    }
    broker.queue("bystander").push(&vec![json!(1); 5_000]);
}

/// Sends a reply through each partition of the queue `replies`. Returns the first error.
fn reply_in_partitions(
    client: &mut Client,
    numbers: Range<usize>,
    query: &str,
) -> Option<Response> {
    for number in numbers.clone() {
        let push = json!({"queue": "replies", "partition": number.to_string(), "messages": [{"payload": 1}]});
        client.send("POST", PUSH, Some(push.to_string().as_bytes()));
        let pop = format!("/api/v1/ephemeral/pop?queue=replies&partition={number}&{query}");
        client.send("GET", &pop, None);
    }
    let responses = Vec::from_iter((0..2 * numbers.len()).map(|_| client.read()));
    responses.into_iter().find(|response| response.status >= 300)
}

#[test]
fn used_partitions_never_fill_the_broker() {
    let broker = small_broker();
    broker.queue_named("replies").configure(json!({}));
    let (mut client, bystander) = (broker.client(), broker.queue("bystander"));
    // About 8,000 partitions fit.
    for first in (0..16_000).step_by(100) {
        let error = reply_in_partitions(&mut client, first..first + 100, "autoAck=true");
        assert_eq!(error.map(|it| it.text().to_owned()), None);
        bystander.push(&[json!(1)]);
    }
}

#[test]
fn partitions_that_a_group_keeps_stop_only_their_queue() {
    let broker = small_broker();
    let mut client = broker.client();
    broker.queue_named("replies").pop("partition=other&group=second");
    let error = (0..16_000).step_by(100).find_map(|first| {
        reply_in_partitions(&mut client, first..first + 100, "autoAck=true&group=g")
    });
    let text = error.unwrap().expect(503).to_string();
    assert!(text.contains("half of the memory") && text.contains("groupExpiresMs"), "{text}");
    broker.queue("bystander").push(&vec![json!(1); 5_000]);
}

#[test]
fn late_replies_fill_the_broker_visibly_until_a_policy_expires_them() {
    let broker = small_broker();
    let mut client = broker.client();
    let mut replies = (0..20_000).map(|number| reply(&mut client, number));
    let error = replies.find(|response| response.status != 201).unwrap().expect(503);
    assert!(error["error"].as_str().unwrap().contains("expires policy"), "{error}");

    let fill = || broker.sample(r#"queen_budget_fill_ratio{budget="ephemeral_overhead"}"#);
    assert!(fill() > 0.98);
    let item = client.get("/api/v1/activity/attention").expect(200)["items"][0].take();
    assert_eq!([&item["kind"], &item["severity"]], ["full_budget", "critical"]);

    let policy =
        json!({"pattern": "^inbox[.]", "class": "ephemeral", "definition": {"expires": 100}});
    assert!(broker.put_policy("inboxes", &policy).status < 300);
    crate::support::eventually("the inboxes have expired", || fill() < 0.1);
    reply(&mut client, 0).expect(201);
}

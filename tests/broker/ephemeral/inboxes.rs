//! Request/reply with a new inbox for each request, on a broker with little memory.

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

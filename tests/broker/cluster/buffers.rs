//! The response budget covers durable pops, queries and KV reads, also through a follower.

use super::*;

const GROUPS: usize = 10;

fn pop_target(group: usize) -> String {
    format!("{POP}&consumerGroup=g{group}&subscriptionMode=all&autoAck={}", group % 3 != 2)
}

fn stall_readers(broker: &Broker, leader: &Broker) {
    let mut client = broker.plain_client();
    let keys = Vec::from_iter((0..20).map(|number| format!("k{number}")));
    let put = |key: &String| json!({"op": "put", "ns": "n", "key": key, "value": "v".repeat(60_000), "forever": true});
    client
        .post("/api/v1/kv", &json!({"operations": Vec::from_iter(keys.iter().map(put))}))
        .expect(200);

    // Half of the pops are woken together, and the others arrive one by one.
    let start_pop = |group| {
        let mut client = broker.plain_client();
        client.send("GET", &format!("{}&wait=true&timeout=60000", pop_target(group)), None);
        client
    };
    let mut readers = Vec::from_iter((0..GROUPS / 2).map(start_pop));
    wait_for_long_polls(leader, readers.len() as u32);
    push(broker, "x".repeat(7_000_000));
    readers.iter().for_each(Client::wait_for_response);
    readers.extend((GROUPS / 2..GROUPS).map(start_pop).inspect(Client::wait_for_response));

    let fetch = json!({"entries": [{"queue": "q", "partition": "Default", "offset": 0}]});
    // Credits may still be in transit, so use up the room that they make.
    let mut fetches = Vec::from_iter((0..4).map(|_| {
        let mut client = broker.plain_client();
        client.send("POST", "/api/v1/fetch", Some(fetch.to_string().as_bytes()));
        client.wait_for_response();
        client
    }));
    let delete_all =
        Vec::from_iter(keys.iter().map(|key| json!({"op": "delete", "ns": "n", "key": key})));
    if broker.address() == leader.address() {
        client
            .post("/api/v1/kv", &json!({"operations": delete_all}))
            .assert_error(429, "overloaded");
    }
    assert!(client.get("/api/v1/kv/n/k0").expect(200)["value"].is_string());
    client.post(PUSH, &json!({"items": [{"queue": "small", "payload": 1}]})).expect(201);
    assert_eq!(payloads(&client.get("/api/v1/pop/queue/small?wait=true&autoAck=true")), [1]);

    assert!(fetches.iter_mut().any(|client| client.read().status == 429));
    drop(fetches);
    assert_nothing_lost(readers, client);
}

fn assert_nothing_lost(mut readers: Vec<Client>, mut client: Client) {
    let responses = Vec::from_iter(readers.iter_mut().map(Client::read));
    let served = responses.iter().filter(|response| response.status == 200).count();
    assert!((1..=5).contains(&served), "{served} large responses");
    for (group, mut response) in responses.into_iter().enumerate() {
        eventually_within(WAIT_TIMEOUT, "the budget is released", || {
            if response.status == 429 {
                response = client.get(&pop_target(group));
            }
            response.status != 429
        });
        assert_eq!(payloads(&response).len(), 1);
    }
}

#[test]
#[ignore = "slow"]
fn unread_responses_are_bounded_and_lose_nothing() {
    for is_forwarded in [false, true] {
        let pair =
            Pair::start_with(BrokerBuilder::any().set("QUEEN_RESPONSE_BUFFER_BYTES", 16 << 20));
        stall_readers(if is_forwarded { &pair.follower } else { &pair.leader }, &pair.leader);
    }
}

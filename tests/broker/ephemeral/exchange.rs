//! `POST /api/v1/ephemeral/exchange`: acks, pushes and a pop in one round trip.

use std::time::Duration;

use serde_json::{Value, json};

use crate::support::{
    Broker, BrokerBuilder, Client, Queue, Setup, each_setup, eventually, eventually_within,
};

const EXCHANGE: &str = "/api/v1/ephemeral/exchange";

#[track_caller]
fn exchange(client: &mut Client, body: &Value) -> Value {
    client.post(EXCHANGE, body).expect(200)
}

fn push(queue: &Queue, payload: Value) -> Value {
    json!({"queue": queue.name, "messages": [{"payload": payload}]})
}

fn ids(pop: &Value) -> Vec<Value> {
    let messages = pop["messages"].as_array().expect("messages");
    messages.iter().map(|message| json!({"id": message["id"]})).collect()
}

#[test]
fn sub_responses_match_standalone_routes() {
    each_setup(|broker| {
        let (jobs, replies) = (broker.queue("jobs"), broker.queue("replies"));
        let mut client = broker.client();
        let first = exchange(
            &mut client,
            &json!({
                "pushes": [push(&jobs, json!(1)), push(&replies, json!({"a": 2})), push(&jobs, json!(3))],
                "pop": {"queue": jobs.name, "group": "g", "batch": 10},
            }),
        );
        let pushed = json!({"status": 201, "pushed": 1, "expiresAt": null});
        assert_eq!(first["acks"], json!([]));
        assert_eq!(first["pushes"], json!([pushed, pushed, pushed]));
        assert_eq!(first["pop"]["status"], 200);
        assert_eq!(first["pop"]["queue"], jobs.name);
        let received = &first["pop"]["messages"];
        assert_eq!((&received[0]["payload"], &received[1]["payload"]), (&json!(1), &json!(3)));
        let acks = ids(&first["pop"]);
        let second = exchange(
            &mut client,
            &json!({
                "acks": [
                    {"queue": jobs.name, "group": "g", "acks": [acks[0]]},
                    {"queue": jobs.name, "group": "g", "acks": [acks[1], {"id": "nonsense"}]},
                ],
            }),
        );
        let outcome = |at: usize, of: usize| &second["acks"][at]["results"][of]["outcome"];
        assert_eq!(second["acks"][0]["status"], 200);
        assert_eq!(second["acks"][0]["results"][0]["id"], acks[0]["id"]);
        assert_eq!((outcome(0, 0), outcome(1, 0)), (&json!("acked"), &json!("acked")));
        assert_eq!(outcome(1, 1), "unknown");
        assert_eq!(second["pushes"], json!([]));
        assert_eq!(second["pop"], Value::Null);
        assert_eq!(jobs.depth()["pending"], 0);
    });
}

#[test]
fn runs_acks_then_pushes_then_pop() {
    each_setup(|broker| {
        let queue = broker.queue("order");
        queue.push(&[json!("first")]);
        let mut client = broker.client();
        let popped = exchange(&mut client, &json!({"pop": {"queue": queue.name}}));
        let id = popped["pop"]["messages"][0]["id"].clone();
        // The nack applies before the pop, and its redelivery precedes the new message.
        let body = json!({
            "acks": [{"queue": queue.name, "acks": [{"id": id, "status": "retry"}]}],
            "pushes": [push(&queue, json!("second"))],
            "pop": {"queue": queue.name, "batch": 10},
        });
        let response = exchange(&mut client, &body);
        assert_eq!(response["acks"][0]["results"][0]["outcome"], "redelivered");
        let received = response["pop"]["messages"].as_array().expect("messages");
        let payloads: Vec<&Value> = received.iter().map(|message| &message["payload"]).collect();
        assert_eq!(payloads, [&json!("first"), &json!("second")]);
        assert_eq!(received[0]["attempts"], 2);
    });
}

#[test]
fn request_reply_takes_one_call_per_side() {
    each_setup(|broker| {
        let (requests, inbox) = (broker.queue("requests"), broker.queue("inbox"));
        let mut requester = broker.client();
        let body = json!({
            "pushes": [push(&requests, json!({"replyTo": inbox.name, "n": 12}))],
            "pop": {"queue": inbox.name, "wait": true, "timeout": 20_000, "autoAck": true},
        });
        requester.send("POST", EXCHANGE, Some(body.to_string().as_bytes()));
        let mut responder = broker.client();
        let wait =
            json!({"queue": requests.name, "group": "workers", "wait": true, "timeout": 20_000});
        let work = exchange(&mut responder, &json!({"pop": wait}));
        let n = work["pop"]["messages"][0]["payload"]["n"].as_u64().expect("numeric value");
        // Ack, reply and pop the next request in one call.
        let next = json!({
            "acks": [{"queue": requests.name, "group": "workers", "acks": ids(&work["pop"])}],
            "pushes": [push(&inbox, json!({"square": n * n}))],
            "pop": {"queue": requests.name, "group": "workers", "wait": true, "timeout": 50},
        });
        let response = exchange(&mut responder, &next);
        assert_eq!(response["acks"][0]["results"][0]["outcome"], "acked");
        assert_eq!(response["pushes"][0], json!({"status": 201, "pushed": 1, "expiresAt": null}));
        assert_eq!(response["pop"]["messages"], json!([]));
        let reply = requester.read().expect(200);
        assert_eq!(reply["pushes"][0]["status"], 201);
        assert_eq!(reply["pop"]["messages"][0]["payload"], json!({"square": 144}));
    });
}

#[test]
fn sub_requests_fail_independently() {
    each_setup(|broker| {
        let (full, other) = (broker.queue("full"), broker.queue("other"));
        full.configure(json!({"maxLength": 1}));
        let response = exchange(
            &mut broker.client(),
            &json!({
                "pushes": [push(&full, json!(1)), push(&full, json!(2)), push(&other, json!(3))],
                "pop": {"queue": full.name, "autoAck": true},
            }),
        );
        let rejected = &response["pushes"][1];
        assert_eq!((&rejected["status"], &rejected["code"]), (&json!(429), &json!("queue_full")));
        assert_eq!(rejected["retryAfter"], 1);
        assert!(rejected["error"].as_str().is_some_and(|text| text.contains("full")));
        assert_eq!(response["pushes"][2]["status"], 201);
        assert_eq!(response["pop"]["messages"][0]["payload"], 1);
    });
}

#[test]
fn invalid_body_has_no_effect() {
    each_setup(|broker| {
        let queue = broker.queue("untouched");
        let good = push(&queue, json!(1));
        let mut client = broker.client();
        for body in [
            json!({}),
            json!({"pushes": [good, {"queue": queue.name}]}),
            json!({"pushes": [good], "pop": {"queue": queue.name, "batch": "1"}}),
            json!({"pushes": [good], "pop": {"queue": queue.name, "wait": "true"}}),
            json!({"pushes": [good], "acks": [{"queue": ""}]}),
            json!({"pushes": vec![good.clone(); 1_001]}),
        ] {
            client.post(EXCHANGE, &body).assert_error(400, "ephemeral_bad_request");
        }
        assert_eq!(queue.row(), None);
    });
}

#[test]
fn disconnect_cancels_pop_but_keeps_pushes() {
    each_setup(|broker| {
        for reset in [false, true] {
            let (queue, pushed_to) = (broker.queue("vanish"), broker.queue("noted"));
            let mut client = broker.client();
            let body = json!({
                "pushes": [push(&pushed_to, json!("stays"))],
                "pop": {"queue": queue.name, "group": "g", "wait": true, "timeout": 30_000},
            });
            client.send("POST", EXCHANGE, Some(body.to_string().as_bytes()));
            eventually("the pop is parked", || queue.row().is_some() && queue.waiting() == 1);
            if reset {
                client.reset();
            } else {
                drop(client);
            }
            eventually("the disconnect is detected", || queue.waiting() == 0);
            queue.push(&[json!("for the next")]);
            let message = queue.pop_one("group=g");
            assert_eq!(message.attempts, 1);
            assert_eq!(pushed_to.pop_payloads("batch=10"), [json!("stays")]);
        }
    });
}

#[test]
fn partition_pop_sees_own_push() {
    each_setup(|broker| {
        // The push blocks on a remote eviction whenever the two partitions are on different cores.
        for number in 0..20 {
            let queue = broker.queue("full");
            queue.configure(json!({"maxLength": 2, "policy": "dropOldest"}));
            queue.push_to("old", &[json!(1), json!(2)]);
            let partition = format!("new {number}");
            let body = json!({
                "pushes": [{"queue": queue.name, "partition": partition, "messages": [{"payload": 3}]}],
                "pop": {"queue": queue.name, "partition": partition, "autoAck": true},
            });
            let response = exchange(&mut broker.client(), &body);
            assert_eq!(response["pushes"][0]["status"], 201);
            assert_eq!(response["pop"]["messages"][0]["payload"], 3, "{response}");
        }
    });
}

#[test]
fn many_blocked_pushes_all_complete() {
    each_setup(|broker| {
        for _ in 0..40 {
            // The oldest message is in another partition, possibly on another core.
            let queue = broker.queue("crowded");
            queue.configure(json!({"maxLength": 600, "policy": "dropOldest"}));
            queue.push_to("old", &[json!(0)]);
            queue.push_to("new", &vec![json!(0); 599]);
            let one =
                json!({"queue": queue.name, "partition": "new", "messages": [{"payload": 1}]});
            let request = |client: &Client, pushes: usize| {
                let body = json!({"pushes": vec![&one; pushes]}).to_string();
                client.request_bytes("POST", EXCHANGE, Some(body.as_bytes()))
            };
            let mut clients: Vec<Client> = (0..8).map(|_| broker.plain_client()).collect();
            let first = request(&clients[0], 450);
            clients[0].send_raw(&first);
            for client in &mut clients {
                let few = [3, 60, 20].map(|pushes| request(client, pushes)).concat();
                client.send_raw(&few);
            }
            for (number, client) in clients.iter_mut().enumerate() {
                for _ in 0..3 + usize::from(number == 0) {
                    client.read().expect(200);
                }
            }
        }
    });
}

#[test]
fn half_close_during_acks_ends_long_poll() {
    each_setup(|broker| {
        let queue = broker.queue("half-closed");
        for number in 0..10 {
            queue.push_to(&format!("p{number}"), &[json!(number)]);
        }
        let mut client = broker.client();
        let popped = exchange(&mut client, &json!({"pop": {"queue": queue.name, "batch": 10}}));
        // Duplicate acks have no effect but keep sub-requests pending on every core.
        let acks = vec![ids(&popped["pop"]); 300].concat();
        for _ in 0..20 {
            let client = &mut broker.client();
            let body = json!({
                "acks": [{"queue": queue.name, "acks": acks}],
                "pop": {"queue": queue.name, "wait": true, "timeout": 300_000},
            });
            client.send("POST", EXCHANGE, Some(body.to_string().as_bytes()));
            client.shutdown_write();
            client.set_read_timeout(Duration::from_secs(20));
            assert!(client.is_closed(), "the connection should close");
        }
    });
}

#[test]
fn pause_and_shutdown_complete_parked_exchange() {
    for &setup in Setup::all() {
        let broker = BrokerBuilder::new(setup).start();
        let queue = broker.queue("paused");
        let mut client = broker.client();
        let long_poll = json!({"queue": queue.name, "wait": true, "timeout": 30_000});
        let mut parked = park(&broker, &queue, &long_poll);
        client.post("/api/v1/system/ephemeral", &json!({"enabled": false})).expect(200);
        let response = parked.read().expect(200);
        assert_eq!(response["pop"]["code"], "ephemeral_disabled");
        let body = json!({"pushes": [push(&queue, json!(1))], "pop": long_poll});
        let response = exchange(&mut client, &body);
        assert_eq!(response["pushes"][0]["status"], 503);
        assert_eq!(response["pop"]["status"], 503);
        client.post("/api/v1/system/ephemeral", &json!({"enabled": true})).expect(200);
        let mut parked = park(&broker, &queue, &long_poll);
        broker.send_sigterm();
        assert_eq!(parked.read().expect(200)["pop"]["messages"], json!([]));
        assert_eq!(broker.wait_for_exit().code(), Some(0));
    }
}

fn park(broker: &Broker, queue: &Queue, pop: &Value) -> Client {
    let mut client = broker.client();
    let body = json!({"pop": pop}).to_string();
    client.send("POST", EXCHANGE, Some(body.as_bytes()));
    eventually_within(Duration::from_secs(10), "the pop is parked", || {
        queue.row().is_some() && queue.waiting() == 1
    });
    client
}

//! Calls and topics have memory of their own: full queues do not affect them, nor the reverse.

use super::*;
use crate::support::session::topics::subscribe_frame;
use crate::support::{Database, Setup};

const PUSH: &str = "/api/v1/ephemeral/push";
const TENANT: &str = "00000000-0000-0000-0000-00000000000a";

fn client(broker: &Broker) -> Client {
    broker.plain_client().with_header("x-queen-tenant", TENANT)
}

fn queue(broker: &Broker, name: &str) -> Queue {
    broker.queue_named(name).with_header("x-queen-tenant", TENANT)
}

fn session(broker: &Broker) -> Session {
    Session::connect(client(broker), json!({}))
}

/// Runs `test` on a broker with little memory, with and without tenants.
fn each_small_broker(test: impl Fn(&Broker)) {
    for tenancy in ["off", "on"] {
        let builder = BrokerBuilder::any()
            .set("QUEEN_TENANCY_HEADER", tenancy)
            .set("QUEEN_EPHEMERAL_MAX_BYTES", 4 * MIB)
            .set("QUEEN_MESSAGING_MAX_BYTES", 4 * MIB);
        test(&builder.start());
    }
}

/// Asserts that a service and a topic still work after `fill`, and so do new ones.
fn assert_unaffected_by(broker: &Broker, fill: impl FnOnce(&mut Session)) {
    let mut worker = session(broker);
    worker.serve("old.service", json!({"slots": 4}));
    worker.subscribe("old.topic", json!({}));
    fill(&mut worker);

    let mut caller = session(broker);
    let payload = "x".repeat(2_000);
    for (service, topic) in [("old.service", "old.topic"), ("new.service", "new.topic")] {
        let ids = caller.call_all(vec![Frame::call(service, &*payload).with_flags(WAIT); 20]);
        // This follows the calls, so any rejection has arrived by then.
        caller.expect(200, json!({"op": "members", "queue": service}));
        caller.assert_idle();
        worker.serve(service, json!({"slots": 4}));
        (0..20).for_each(|_| _ = worker.echo());
        assert!(ids.into_iter().all(|id| caller.reply(id) == payload));

        let mut over_http = client(broker);
        let body = json!({"queue": service, "payload": 1, "timeoutMs": 60_000}).to_string();
        over_http.send("POST", "/api/v1/ephemeral/request", Some(body.as_bytes()));
        worker.echo();
        over_http.read().expect(200);

        let subscriber = worker.subscribe(topic, json!({"credit": 2}));
        caller.publish(topic, &*payload);
        let publish = json!({"queue": topic, "publish": true, "messages": [{"payload": payload}]});
        over_http.post(PUSH, &publish).expect(201);
        assert!(worker.payloads(subscriber, 2) == [&*payload; 2]);
    }
}

/// Pushes messages of `bytes` to new queues, `batch` at a time, until one is rejected.
fn fill_queues(broker: &Broker, bytes: usize, batch: usize, kept_open: &mut Session) {
    let mut client = client(broker);
    let messages = json!([{"payload": "x".repeat(bytes)}]);
    let mut pushes =
        (0..).map(|number| json!({"queue": format!("{bytes}.{number}"), "messages": messages}));
    eventually("the queues are full", || {
        kept_open.send_pong();
        let responses = client.try_push_all(&Vec::from_iter(pushes.by_ref().take(batch)));
        responses.iter().any(|response| response.status == 503)
    });
}

#[test]
fn many_small_queues_fail_no_call_or_subscription() {
    let test = |broker: &Broker| {
        assert_unaffected_by(broker, |worker| fill_queues(broker, 1, 500, worker));
    };
    test(&BrokerBuilder::any().set("QUEEN_MEMORY_BYTES", 256 * MIB).start());
    each_small_broker(test);
}

#[test]
fn stored_payloads_fail_no_call_or_subscription() {
    each_small_broker(|broker| {
        assert_unaffected_by(broker, |worker| {
            for bytes in [100_000, 10_000, 1_000] {
                fill_queues(broker, bytes, 4, worker);
            }
        });
    });
}

#[test]
fn full_messaging_budget_fails_no_queue_and_admits_a_worker() {
    each_small_broker(|broker| {
        let mut greedy = session(broker);
        // Each service leaves as much free as it holds, so it takes several to use the budget up.
        let call = |number| Frame::call(&format!("service{number}"), 0).with_flags(WAIT);
        let calls = (0..12).flat_map(|it| vec![call(it).with_bytes(vec![0; 32_000]); 20]);
        let ids = greedy.call_all(calls);
        let mut results = (0..).map(|it| greedy.execute(subscribe_frame(&format!("topic{it}"))));
        let refused_subscription = results.find(|result| result["status"] != 200).unwrap();

        let payload = [json!("x".repeat(MIB / 2))];
        for queue in ["new", "service0", "topic0"].map(|name| queue(broker, name)) {
            queue.pop("group=g");
            queue.push(&payload);
            assert!(queue.pop_payloads("group=g") == payload);
        }
        queue(broker, "declared").configure(json!({}));
        let refused_call = greedy.outcome(ids[ids.len() - 1]).expect_failure(429, "overloaded");
        for error in [refused_subscription, refused_call] {
            assert!(error["error"].to_string().contains("QUEEN_MESSAGING_MAX_BYTES"), "{error}");
        }

        let mut worker = session(broker);
        worker.serve("new.service", json!({}));
        let id = greedy.call(Frame::call("new.service", 1));
        worker.echo();
        assert_eq!(greedy.reply(id), 1);
        (0..12).for_each(|number| _ = worker.serve(&call(number).name, json!({"slots": 20})));
        eventually("the backlog has started", || broker.budget_fill("waiting_calls") == 0.0);
    });
}

#[test]
fn large_call_leaves_room_for_other_services() {
    each_small_broker(|broker| {
        let mut greedy = session(broker);
        assert_unaffected_by(broker, |_| {
            greedy.call(Frame::call("large", 0).with_flags(WAIT).with_bytes(vec![0; MIB - 1_000]));
            greedy.expect(200, json!({"op": "members", "queue": "large"}));
        });
    });
}

#[test]
fn calls_to_many_unserved_names_leave_room_for_subscribers() {
    let broker =
        &BrokerBuilder::new(Setup::with_shards(1)).set("QUEEN_MESSAGING_MAX_BYTES", MIB).start();
    let mut greedy = session(broker);
    let ids =
        greedy.call_all((0..500).map(|it| Frame::call(&format!("s{it}"), 0).with_flags(WAIT)));
    greedy.outcome(ids[499]).expect_failure(503, "ephemeral_unavailable");
    session(broker).subscribe("topic", json!({}));
}

#[test]
fn drop_oldest_evicts_calls_at_the_share_of_its_service() {
    each_small_broker(|broker| {
        queue(broker, "s").configure(json!({"policy": "dropOldest"}));
        let mut caller = session(broker);
        let call = Frame::call("s", 0).with_flags(WAIT).with_bytes(vec![0; 32_000]);
        let ids = caller.call_all(vec![call; 20]);
        caller.outcome(ids[0]).expect_failure(503, "call_dropped");
    });
}

#[test]
fn grant_applies_to_queues_and_to_services_separately() {
    const EXCEEDED: &str = "ephemeral_quota_exceeded";
    let database = Database::create();
    let broker = &fixtures::broker_on(&database).set("QUEEN_TENANCY_HEADER", "on").start();
    fixtures::wait_until_connected(broker);
    let grant = br#"{"maxBytes":100,"maxQueues":1}"#;
    let path = format!("/api/v1/system/grants/{TENANT}");
    broker.plain_client().request("PUT", &path, Some(grant)).expect(200);
    let payload = [json!("x".repeat(98))];
    let first = queue(broker, "first");
    first.push(&payload);

    let mut session = session(broker);
    let calls = [payload[0].clone(), json!(1)].map(|it| Frame::call("s", it).with_flags(WAIT));
    let ids = session.call_all(calls);
    session.outcome(ids[1]).expect_failure(403, EXCEEDED);
    session.expect_error(403, EXCEEDED, subscribe_frame("topic"));
    session.assert_idle();
    // A pop would turn the name of the service into a second queue.
    client(broker).get("/api/v1/ephemeral/pop?queue=s").assert_error(403, EXCEEDED);

    first.delete();
    let second = queue(broker, "second");
    eventually("another queue has the whole grant", || {
        second.try_push(None, &payload).status == 201
    });
    second.try_push(None, &[json!(1)]).assert_error(403, EXCEEDED);

    // A topic counts even if it has a queue. Otherwise the queue's deletion could end its subscribers.
    session.expect_error(403, EXCEEDED, subscribe_frame("second"));

    session.send_data([Frame::cancel(ids[0])]);
    eventually("the name of the service no longer counts", || {
        session.execute(subscribe_frame("topic"))["status"] == 200
    });
}

#[test]
fn name_and_memory_are_released_after_the_last_member() {
    let broker = BrokerBuilder::any().start();
    let [service, topic, pushed] = ["service", "topic", "pushed"].map(|it| broker.queue_named(it));
    let mut session = service.worker(1);
    session.subscribe(&topic.name, json!({}));
    session.serve(&pushed.name, json!({}));
    assert_eq!(broker.sample("queen_ephemeral_queues"), 0.0);
    assert!(broker.budget_fill("workers_and_subscribers") > 0.0);
    pushed.push(&[json!(1)]);
    session.close();
    eventually("the memory is released", || broker.budget_fill("workers_and_subscribers") == 0.0);
    assert_eq!([service.row(), topic.row()], [None, None]);
    assert_eq!(pushed.pop_payloads(""), [1]);
}

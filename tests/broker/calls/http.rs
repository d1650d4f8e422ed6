//! Calls between a session and an HTTP client. The module `request_route` covers HTTP on both sides.

use super::*;
use crate::support::{Message, Setup};

scenarios! {
    pop_takes_waiting_calls_whatever_its_group_or_partition,
    waiting_pop_receives_a_call,
    acks_of_a_call_have_no_effect,
    call_that_is_not_valid_json_fails_alone,
    http_worker_exchanges_headers_bytes_and_errors,
    reply_address_is_private,
    reply_address_ends_with_its_call,
    http_caller_receives_only_valid_json,
}

const POP: &str = "wait=true&timeout=25000";

fn waiting(service: &Service<'_>, payload: impl Into<Value>) -> Frame {
    service.call(payload).with_flags(WAIT)
}

fn address(service: &Service<'_>, message: &Message) -> Queue {
    service.workers.queue_named(message.payload["replyTo"].as_str().unwrap())
}

fn envelope(message: &Message, fields: Value) -> [Value; 1] {
    [with(json!({"id": message.payload["id"]}), fields)]
}

#[track_caller]
fn echo(service: &Service<'_>, message: &Message) {
    address(service, message).push(&envelope(message, json!({"data": message.payload["data"]})));
}

fn pop_takes_waiting_calls_whatever_its_group_or_partition(service: &Service<'_>) {
    let queue = &service.queue;
    queue.pop("group=idle");
    let mut caller = service.caller();
    let ids = caller.call_all(service.calls(8));
    service.wait_for_depth(8);
    let queries = ["batch=2", "group=a", "group=b&autoAck=true"].map(String::from);
    let partitions = (0..4).map(|number| format!("partition=p{number}"));
    let popped =
        Vec::from_iter(queries.into_iter().chain(partitions).flat_map(|query| queue.pop(&query)));
    assert_eq!(popped.len(), 8);
    assert_eq!(queue.pop("group=idle"), []);
    for (number, (message, id)) in popped.iter().zip(ids).enumerate() {
        echo(service, message);
        assert_eq!(caller.reply(id), number);
    }
}

fn waiting_pop_receives_a_call(service: &Service<'_>) {
    let mut caller = service.caller();
    for query in ["", "group=g", "partition=p0", "partition=p1", "group=g&partition=p2"] {
        let mut parked = service.queue.park(service.workers.client(), query);
        let id = caller.call(service.call(query));
        echo(service, &parked.message());
        assert_eq!(caller.reply(id), query);
    }
}

fn acks_of_a_call_have_no_effect(service: &Service<'_>) {
    let queue = &service.queue;
    let mut caller = service.caller();
    let id = caller.call(waiting(service, 1));
    let message = queue.pop_one(POP);
    for status in ["failed", "retry", "completed", "completed"] {
        assert_eq!(queue.settle_one(None, &message.id, status), "acked");
    }
    assert_eq!(queue.pop(""), []);
    echo(service, &message);
    assert_eq!(caller.reply(id), 1);
}

fn call_that_is_not_valid_json_fails_alone(service: &Service<'_>) {
    let mut caller = service.caller();
    let claims_json = |text: &[u8]| waiting(service, 0).with_bytes(text).with_flags(JSON);
    let invalid = caller.call_all([
        claims_json(br#"1,"replyTo":"victim""#),
        claims_json(b""),
        claims_json(b"\"\xff\""),
        claims_json(&[[b'['; 200], [b']'; 200]].concat()),
        waiting(service, 0).with_headers(r#"{"a":1}"#),
        waiting(service, 0).with_headers("{"),
    ]);
    let valid = caller.call(waiting(service, "valid"));
    let large = caller.call(claims_json(&vec![b'['; MIB]));
    service.wait_for_depth(8);
    echo(service, &service.queue.pop_one("batch=9"));
    expect_failures(&mut caller, &[&invalid[..], &[large]].concat(), 400, "ephemeral_bad_request");
    assert_eq!(caller.reply(valid), "valid");
}

fn http_worker_exchanges_headers_bytes_and_errors(service: &Service<'_>) {
    let mut caller = service.caller();
    let call = waiting(service, 0).with_bytes([0xff]).with_headers(r#"{"a":"b"}"#);
    let mut request = |fields| {
        let id = caller.call(call.clone());
        let message = service.queue.pop_one(POP);
        assert_eq!(
            json!([message.payload["bytes"], message.payload["headers"]]),
            json!(["/w==", {"a": "b"}])
        );
        address(service, &message).push(&envelope(&message, fields));
        caller.outcome(id)
    };
    let reply = request(json!({"bytes": "AAE=", "headers": {"c": "d"}}));
    let expected = Frame { kind: REPLY, id: reply.id, ..Frame::default() };
    assert_eq!(reply, expected.with_bytes([0, 1]).with_headers(r#"{"c":"d"}"#));
    let error = request(json!({"error": "no", "code": "sold_out", "data": [1]}));
    assert_eq!((error.kind, &*error.name), (ERROR, "sold_out"));
    assert_eq!(error.json(), json!({"error": "no", "data": [1]}));
}

fn reply_address_is_private(service: &Service<'_>) {
    let mut caller = service.caller();
    let id = caller.call(waiting(service, 1));
    let message = service.queue.pop_one(POP);
    let address = address(service, &message);
    for response in [
        address.get(&address.pop_target("group=late")),
        address.try_configure(json!({})),
        address.try_depth(""),
    ] {
        assert!(matches!(response.status, 400 | 404), "{}", response.text());
    }
    address.try_delete();
    let listing = address.get("/api/v1/ephemeral/queues?prefix=_reply").expect(200);
    assert_eq!(listing["queues"], json!([]));
    caller.request(Frame::call(&address.name, 1)).expect_failure(400, "ephemeral_bad_request");

    let valid = &address.name;
    let altered = (valid.len() - 32..valid.len()).map(|at| {
        let digit = if valid[at..].starts_with('f') { '0' } else { 'f' };
        format!("{}{digit}{}", &valid[..at], &valid[at + 1..])
    });
    let malformed =
        ["_reply.".into(), format!("{valid}0"), format!("{}é", &valid[..valid.len() - 2])];
    for name in altered.chain(malformed) {
        let guess = service.workers.queue_named(&name);
        let response = guess.try_push(None, &envelope(&message, json!({"data": "guessed"})));
        assert_eq!(response.expect(201)["discarded"], 1, "{name}");
    }
    echo(service, &message);
    assert_eq!(caller.reply(id), 1);
}

fn reply_address_ends_with_its_call(service: &Service<'_>) {
    let mut caller = service.caller();
    let id = caller.call(waiting(service, 1));
    let cancelled = service.queue.pop_one(POP);
    caller.send_data([Frame::cancel(id), Frame { id, ..waiting(service, 2) }]);
    let answered = service.queue.pop_one(POP);
    let discarded = |message| {
        let reply = envelope(message, json!({"data": "late"}));
        address(service, message).try_push(None, &reply).expect(201)["discarded"].take()
    };
    assert_eq!(discarded(&cancelled), 1);
    echo(service, &answered);
    assert_eq!(discarded(&answered), 1);
    assert_eq!(caller.reply(id), 2);
    caller.assert_idle();
}

fn http_caller_receives_only_valid_json(service: &Service<'_>) {
    let mut worker = service.worker(1);
    let mut respond = |kind, name: &str, headers: &str, payload: &[u8]| {
        let mut client = service.http_call(json!({"payload": [1], "headers": {"a": "b"}}));
        let call = worker.next_call();
        assert_eq!((call.json(), &call.headers[..]), (json!([1]), &br#"{"a":"b"}"#[..]));
        let answer = call.answer(kind).with_headers(headers).with_bytes(payload).with_flags(JSON);
        worker.send_data([Frame { name: name.into(), ..answer }]);
        client.read()
    };
    for (kind, headers, payload) in [
        (REPLY, "", &br#"1,"injected":2"#[..]),
        (REPLY, "", b""),
        (REPLY, "[]", b"1"),
        (REPLY, "", &vec![b'['; MIB]),
        (ERROR, "", b"{"),
        (ERROR, "", br#"{"error":1}"#),
    ] {
        respond(kind, "", headers, payload).assert_error(502, "invalid_reply");
    }
    let expected =
        json!({"error": "no", "code": "handler_error", "handlerCode": "\"\n", "data": 1});
    assert_eq!(respond(ERROR, "\"\n", "", br#"{"error":"no","data":1}"#).expect(502), expected);
    assert_eq!(respond(REPLY, "", "", b" 1 ").expect(200), json!({"payload": 1}));
}

#[test]
fn reply_address_is_bound_to_the_tenant() {
    const TENANTS: [&str; 2] =
        ["00000000-0000-0000-0000-00000000000b", "00000000-0000-0000-0000-00000000000a"];
    let cluster = Cluster::<2>::start_with(
        BrokerBuilder::any()
            .set("QUEEN_TENANCY_HEADER", "on")
            .set("QUEEN_EPHEMERAL_REQUIRE_GRANT", "off"),
    );
    let mut caller =
        Session::connect(cluster.brokers[0].plain_client(), json!({"tenant": TENANTS[1]}));
    // The result shows that the session's core has a link, if it needs one.
    caller.serve("q", json!({"busy": 1}));
    for broker in &cluster.brokers {
        let queue = |name, tenant| broker.queue_named(name).with_header("x-queen-tenant", tenant);
        let id = caller.call(Frame::call("q", 1));
        assert_eq!(queue("q", TENANTS[0]).pop(""), []);
        let message = queue("q", TENANTS[1]).pop_one(POP);
        for tenant in TENANTS {
            let address = broker.queue_named(message.payload["replyTo"].as_str().unwrap());
            let reply = envelope(&message, json!({"data": tenant}));
            address.with_header("x-queen-tenant", tenant).push(&reply);
        }
        assert_eq!(caller.reply(id), TENANTS[1]);
    }
}

fn only_unwritten_call_returns_from_a_closed_pop(service: &Service<'_>, owner: &Broker) {
    let queue = &service.queue;
    let mut caller = service.caller();
    for number in 0..6 {
        let parked = queue.park(service.workers.client(), "");
        let mut id = 0;
        service.workers.while_stopped(|| {
            id = caller.call(waiting(service, number));
            if owner.address() != service.workers.address() {
                let depth = owner.queue_named(&queue.name);
                eventually("the pop has taken the call", || depth.waiting() == 0);
            }
            parked.into_client().reset();
        });
        echo(service, &queue.pop_one(POP));
        assert_eq!(caller.reply(id), number);
    }

    let mut parked = queue.park(service.workers.client(), "");
    caller.call(waiting(service, 0).with_bytes(vec![0; 8 * MIB]));
    parked.client().wait_for_response();
    parked.into_client().reset();
    [service.workers, owner].into_iter().for_each(wait_until_released);
    service.sync(&mut caller);
    assert_eq!(queue.pop(""), []);
}

#[test]
fn unwritten_call_returns_on_one_broker() {
    in_parallel(&Setup::each_driver_with(2), |&setup| {
        let broker = BrokerBuilder::new(setup).start();
        only_unwritten_call_returns_from_a_closed_pop(&Service::on(&broker), &broker);
    });
}

#[test]
fn unwritten_call_returns_through_another_broker() {
    let cluster = Cluster::<2>::start().connected();
    only_unwritten_call_returns_from_a_closed_pop(
        &Service::at(&cluster, [2, 2, 1]),
        &cluster.brokers[1],
    );
}

#[test]
fn long_poll_keeps_waiting_if_another_takes_the_only_call() {
    let broker = BrokerBuilder::new(crate::support::Setup::with_shards(2)).start();
    // In about every fourth round, both pops reach the queue's shard in one batch.
    for _ in 0..30 {
        let service = Service::on(&broker);
        let mut caller = service.caller();
        caller.call(service.call(0).with_flags(WAIT));
        let mut clients = [(); 2].map(|()| broker.plain_client());
        clients.iter_mut().for_each(|client| _ = client.get("/health"));
        let target = service.queue.pop_target("wait=true&timeout=100000&batch=1");
        broker.while_stopped(|| clients.iter_mut().for_each(|it| it.send("GET", &target, None)));
        eventually("a pop has returned", || clients.iter().any(|it| !it.is_reusable()));
        caller.call(service.call(1).with_flags(WAIT));
        for client in &mut clients {
            assert_eq!(client.read().expect(200)["messages"].as_array().unwrap().len(), 1);
        }
    }
}

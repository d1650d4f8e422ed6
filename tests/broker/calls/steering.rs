//! Routing keys and limits on waiting. The simulation has the rules in detail.

use super::*;

scenarios! {
    #[ignore = "slow"]
    urgent_call_overtakes_a_backlog,
    call_fails_at_its_limit_without_running,
    invalid_options_are_rejected,
}

const WORKERS: u32 = 8;

/// Returns a session with a worker for each id from 1 to [`WORKERS`].
fn named_workers(service: &Service<'_>) -> Session {
    let mut session = service.workers.session().kept_open();
    for id in 1..=WORKERS {
        let fields = json!({"id": id, "slots": 16, "instance": format!("worker-{id}")});
        session.serve(&service.queue.name, fields);
    }
    session
}

fn key(number: usize) -> String {
    format!("conversation-{number}")
}

/// Returns the worker of each key. Eight calls at a time cannot exceed the bound on the load.
fn workers_of_keys(
    service: &Service<'_>,
    workers: &mut Session,
    keys: usize,
    flags: u8,
) -> Vec<u32> {
    let mut caller = service.caller();
    let mut found = vec![0; keys];
    for first in (0..keys).step_by(8) {
        let call = |number| service.call(number).with_flags(flags).with_options(&key(number), 0);
        let ids = caller.call_all((first..first + 8).map(call));
        for call in next_calls(workers, ids.len()) {
            assert_eq!((call.flags, &*call.name, call.headers.len()), (JSON | flags, "", 0));
            found[call.json().as_u64().unwrap() as usize] = call.member;
            workers.send_data([call.reply(0)]);
        }
        ids.into_iter().for_each(|id| _ = caller.reply(id));
        service.sync(workers);
    }
    found
}

fn workers_of_http_keys(service: &Service<'_>, workers: &mut Session, keys: usize) -> Vec<u32> {
    let mut client = service.callers.plain_client();
    Vec::from_iter((0..keys).map(|number| {
        let body = json!({"queue": service.queue.name, "payload": 0, "timeoutMs": 300_000,
            "routingKey": key(number)});
        client.send("POST", "/api/v1/ephemeral/request", Some(body.to_string().as_bytes()));
        let call = workers.echo();
        client.read().expect(200);
        call.member
    }))
}

#[test]
fn keys_keep_one_worker_through_every_interface() {
    let broker = BrokerBuilder::any().start();
    let service = &Service::on(&broker);
    let workers = &mut named_workers(service);
    let expected = workers_of_keys(service, workers, 1_000, 0);
    for id in 1..=WORKERS {
        let keys = expected.iter().filter(|&&worker| worker == id).count();
        assert!((80..=180).contains(&keys), "worker {id} has {keys} keys");
    }
    assert_eq!(workers_of_keys(service, workers, 1_000, PART), expected);
    assert_eq!(workers_of_http_keys(service, workers, 1_000), expected);
}

#[test]
#[ignore = "slow"]
fn rolling_restart_moves_no_key() {
    let mut cluster = Cluster::<3>::start().connected();
    let name = name_with_owners(1, 2, 3);
    let find_workers = |cluster: &Cluster<3>, at: usize| {
        let service = &Service::new(&cluster.brokers[(at + 1) % 3], &cluster.brokers[at], &name);
        let mut workers = named_workers(service);
        // Unlike a session's call, this one is repeated until the link to the owner is open.
        let found = workers_of_http_keys(service, &mut workers, 200);
        (1..=WORKERS).for_each(|id| workers.unserve(id));
        found
    };
    let service = &Service::at(&cluster, [1, 2, 3]);
    let expected = workers_of_keys(service, &mut named_workers(service), 200, 0);
    for index in 0..3 {
        cluster.brokers[index].terminate();
        cluster.brokers[index] = cluster.brokers[index].restart();
        crate::support::wait_until_formed(&cluster.brokers.each_ref());
        assert_eq!(find_workers(&cluster, index), expected);
    }
}

#[test]
fn waiting_http_call_keeps_its_options_when_the_service_moves() {
    let cluster = Cluster::<3>::start().connected();
    let service = &Service::at(&cluster, [1, 2, 3]);
    let mut worker = service.worker_with(json!({"busy": 1}));
    let fields = json!({"payload": 1, "routingKey": "k", "maxWaitMs": 200_000});
    let mut client = service.http_call(fields);
    service.wait_for_backlog(1);
    cluster.brokers[1].terminate();
    worker.send_data([Frame::credit(WORKER, 1)]);
    worker.echo();
    client.read().expect(200);
    let name = &service.queue.name;
    let sample = format!(r#"queen_service_keyed_calls_total{{service="{name}",choice="first"}} 1"#);
    eventually("the new owner has counted the key", || service.workers.metrics().contains(&sample));
}

fn urgent_call_overtakes_a_backlog(service: &Service<'_>) {
    let mut worker = service.worker(1);
    let mut caller = service.caller();
    caller.call_all(service.calls(61).map(|call| call.with_timeout_ms(200_000)));
    service.wait_for_backlog(60);
    let _client = service.http_call(json!({"payload": "http", "maxWaitMs": 100_000}));
    caller.call(service.call("stream").with_flags(PART).with_options("", 150_000));
    service.wait_for_backlog(62);
    let started = [(); 3].map(|()| {
        let call = worker.next_call();
        worker.send_data([call.reply(0)]);
        call.json()
    });
    assert_eq!(started, [json!(0), json!("http"), json!("stream")]);
}

fn call_fails_at_its_limit_without_running(service: &Service<'_>) {
    let mut worker = service.worker_with(json!({"busy": 1}));
    let mut caller = service.caller();
    caller.request(service.call(0).with_options("k", 20)).expect_failure(429, "service_overloaded");
    let mut client = service.http_call(json!({"payload": 0, "maxWaitMs": 20}));
    client.read().assert_error(429, "service_overloaded");
    worker.send_data([Frame::credit(WORKER, 1)]);
    service.assert_serves(&mut caller, &mut worker);
}

fn invalid_options_are_rejected(service: &Service<'_>) {
    const CODE: &str = "ephemeral_bad_request";
    let mut caller = service.caller();
    for call in [
        service.call(0).with_options("k", 0).with_flags(BROADCAST),
        service.call(0).with_options("", 1).with_flags(BROADCAST),
        Frame::call("q", 0).with_flags(OPTIONS),
        Frame::call("aaaaz", 0).with_flags(OPTIONS),
        Frame::call("", 0).with_options("k", 0),
    ] {
        caller.request(call).expect_failure(400, CODE);
    }
    for (field, values) in [
        ("routingKey", [json!(""), json!("é".repeat(128)), json!(1)]),
        ("maxWaitMs", [json!(0), json!(-1), json!("1")]),
    ] {
        for value in values {
            let response = service.http_call(json!({"payload": 0, field: value})).read();
            response.assert_error(400, CODE);
            assert!(response.text().contains(field), "{}", response.text());
        }
    }
    for instance in [json!(""), json!("i".repeat(256)), json!(1)] {
        let serve = json!({"op": "serve", "queue": "q", "slots": 1, "instance": instance});
        caller.expect_error(400, CODE, serve);
    }

    let longest = "k".repeat(255);
    let mut worker = service.worker_with(json!({"instance": longest}));
    let id = caller.call(service.call(1).with_options(&longest, u32::MAX));
    worker.echo();
    assert_eq!(caller.reply(id), 1);
    for (key, ms) in [(json!(longest), json!(1_u64 << 32)), (Value::Null, Value::Null)] {
        let mut client =
            service.http_call(json!({"payload": 0, "routingKey": key, "maxWaitMs": ms}));
        worker.echo();
        client.read().expect(200);
    }
}

//! The memory of request bodies and unsent responses stays bounded, whatever clients do.

use std::time::Duration;

use serde_json::{Value, json};

use crate::support::poll::sleep;
use crate::support::setup::in_parallel;
use crate::support::token::{SECRET, bearer};
use crate::support::{Broker, BrokerBuilder, Client, Message, Queue, Setup, eventually_within};

const PUSH: &str = "/api/v1/ephemeral/push";
const MIB: usize = 1 << 20;
const TIMEOUT: Duration = Duration::from_secs(60);

fn each_driver(test: impl Fn(BrokerBuilder) + Sync) {
    in_parallel(&Setup::each_driver_with(2), |&setup| {
        test(
            BrokerBuilder::new(setup)
                .set("QUEEN_REQUEST_BUFFER_BYTES", 16 * MIB)
                .set("QUEEN_RESPONSE_BUFFER_BYTES", 16 * MIB),
        );
    });
}

/// Sends the head of a request with a body of `bytes`.
fn announce(broker: &Broker, request_line: &str, headers: &str, bytes: usize) -> Client {
    let mut client = broker.plain_client();
    client.send_raw(
        format!("{request_line} HTTP/1.1\r\nhost: a\r\n{headers}content-length: {bytes}\r\n\r\n")
            .as_bytes(),
    );
    client
}

/// Starts a push that uses up the budget for large bodies.
fn occupy_request_budget(broker: &Broker) -> Client {
    let mut client = announce(broker, &format!("POST {PUSH}"), "", 16 * MIB);
    client.send_raw(&vec![b' '; 15 * MIB]);
    eventually_within(TIMEOUT, "the whole body is charged", || {
        broker.sample(r#"queen_buffer_bytes{budget="requests"}"#) >= (16 * MIB) as f64
    });
    client
}

/// Sends the start of a chunked body.
fn send_chunk(broker: &Broker, request_line: &str, bytes: usize) -> Client {
    let mut client = broker.plain_client();
    let head = format!("{request_line} HTTP/1.1\r\nhost: a\r\ntransfer-encoding: chunked\r\n\r\n");
    client.send_raw(format!("{head}{bytes:x}\r\n{}", " ".repeat(bytes)).as_bytes());
    client
}

#[test]
fn bodies_of_failing_requests_are_not_read() {
    let broker = BrokerBuilder::any().set("JWT_ENABLED", "on").set("JWT_SECRET", SECRET).start();
    let token = |role| format!("authorization: {}\r\n", bearer(role, "ada"));
    for (request_line, headers, status) in [
        ("POST /unknown", "", 401),
        ("POST /api/v1/push", "", 401),
        ("PUT /api/v1/push", "", 405),
        ("OPTIONS /unknown", "", 404),
        ("OPTIONS /api/v1/push", "", 413),
        ("GET /health", "", 413),
        ("GET /internal/v1/peer", "", 413),
        ("BREW /health", "", 501),
        ("POST /unknown", &token("admin"), 404),
        ("POST /api/v1/push", &token("read-only"), 403),
        ("POST /api/v1/configure", &token("admin"), 413),
        ("POST /api/v1/lease/1/extend", &token("admin"), 413),
        ("PUT /api/v1/system/grants/1", &token("admin"), 413),
    ] {
        let mut client = announce(&broker, request_line, headers, MIB);
        assert_eq!(client.read().status, status, "{request_line}");
        assert!(client.is_closed());
        if headers.is_empty() {
            assert_eq!(
                send_chunk(&broker, request_line, 20_000).read().status,
                status,
                "{request_line}"
            );
        }
    }
}

#[test]
fn large_bodies_wait_for_the_budget() {
    each_driver(|builder| {
        let broker = builder.set("QUEEN_HEAD_TIMEOUT_MS", 600_000).start();
        let (queue, holder) = (broker.queue("bodies"), occupy_request_budget(&broker));
        let waiting =
            announce(&broker, &format!("POST {PUSH}"), "expect: 100-continue\r\n", 16 * MIB);
        queue.push(&[json!(1)]);
        queue.push(&[json!("x".repeat(MIB / 2))]);
        assert!(waiting.is_reusable(), "admitted beyond the budget");
        drop(holder);
        waiting.wait_for_response();
        drop(waiting);

        // Completed requests return their share, even if the connection stays open.
        let mut client = broker.plain_client();
        for number in 0..12 {
            let body = json!({"queue": format!("q{number}"), "messages": [{"payload": "x".repeat(3 * MIB)}]});
            client.send("POST", PUSH, Some(body.to_string().as_bytes()));
        }
        assert!((0..12).all(|_| client.read().status == 201));
    });
}

#[test]
fn bodies_behind_long_polls_leave_the_budget_to_others() {
    each_driver(|builder| {
        let broker = builder.start();
        let (polled, other) = (broker.queue("polled"), broker.queue("other"));
        let body = json!({"queue": other.name, "messages": [{"payload": "x".repeat(3 * MIB)}]});
        let body = body.to_string();
        let long_poll = polled.pop_target("wait=true&timeout=120000&autoAck=true");
        let push_behind_long_poll = |mut client: Client| {
            client.send("GET", &long_poll, None);
            client.send("POST", PUSH, Some(body.as_bytes()));
            assert_eq!([(); 2].map(|()| client.read().status), [200, 201]);
        };
        std::thread::scope(|scope| {
            for client in [(); 4].map(|()| broker.plain_client()) {
                scope.spawn(move || push_behind_long_poll(client));
            }
            eventually_within(TIMEOUT, "the pops wait", || polled.waiting() == 4);
            // This only gives the bodies time to arrive.
            sleep(Duration::from_millis(500));
            let status = other.try_push(None, &[json!("x".repeat(2 * MIB))]).status;
            polled.push(&[0, 1, 2, 3].map(Value::from));
            assert_eq!(status, 201);
        });
    });
}

#[test]
fn waiting_bodies_time_out_with_429() {
    each_driver(|builder| {
        let broker = builder
            .set("QUEEN_HEAD_TIMEOUT_MS", 4_000)
            .set("QUEEN_MIN_TRANSFER_BYTES_PER_S", 1)
            .start();
        let (mut holder, push) = (occupy_request_budget(&broker), format!("POST {PUSH}"));
        for mut client in
            [announce(&broker, &push, "", 2 * MIB), send_chunk(&broker, &push, MIB + 1)]
        {
            eventually_within(TIMEOUT, "the request is rejected", || {
                holder.send_raw(b" ");
                !client.is_reusable()
            });
            let response = client.read();
            response.assert_error(429, "overloaded");
            assert_eq!(response.header("retry-after"), Some("1"));
        }
    });
}

#[test]
fn trickled_bodies_time_out() {
    each_driver(|builder| {
        let broker = builder.set("QUEEN_HEAD_TIMEOUT_MS", 2_000).start();
        let expect_timeout = |mut client: Client, drip: &[u8]| {
            eventually_within(TIMEOUT, "the request times out", || {
                sleep(Duration::from_millis(50));
                !client.is_reusable() || client.try_send_raw(drip).is_err()
            });
            assert_eq!(client.read().status, 408);
        };
        expect_timeout(occupy_request_budget(&broker), b" ");
        expect_timeout(send_chunk(&broker, &format!("POST {PUSH}"), 20_000), b"\r\n1\r\n ");
        wait_until_released(&broker);
    });
}

#[test]
fn trickled_small_bodies_time_out() {
    let broker = BrokerBuilder::any().set("QUEEN_HEAD_TIMEOUT_MS", 2_000).start();
    let push = format!("POST {PUSH}");
    let mut clients = [
        (announce(&broker, &push, "", 16_000), " "),
        (send_chunk(&broker, &push, 1), "\r\n1\r\n "),
    ];
    eventually_within(TIMEOUT, "the requests time out", || {
        sleep(Duration::from_millis(50));
        let waiting = clients.iter_mut().filter(|(client, _)| client.is_reusable());
        waiting.map(|(client, drip)| client.try_send_raw(drip.as_bytes())).count() == 0
    });
    for (client, _) in &mut clients {
        assert_eq!(client.read().status, 408);
    }
}

#[test]
fn unread_public_responses_do_not_use_the_budget() {
    each_driver(|builder| {
        let broker = builder.set("JWT_ENABLED", "on").set("JWT_SECRET", SECRET).start();
        for (path, count) in [("/openapi.json", 100), ("/dashboard/vendor/uplot.js", 300)] {
            let (expected, mut client) = (broker.client().get(path).body, broker.plain_client());
            client.send_raw(&client.request_bytes("GET", path, None).repeat(count));
            client.wait_for_response();
            assert_eq!(broker.sample(r#"queen_buffer_bytes{budget="responses"}"#), 0.0);
            assert!((0..count).all(|_| client.read().body == expected));
        }
    });
}

#[test]
fn disconnects_do_not_hold_up_other_connections() {
    for setup in Setup::each_driver_with(1) {
        let broker = BrokerBuilder::new(setup).start();
        let (queue, mut bystander) = (broker.queue_named("q"), broker.client());
        let query = |group| format!("group=g{group}&batch=200");
        assert!((0..GROUPS).all(|group| queue.pop(&query(group)).is_empty()));
        queue.push(&vec![json!("x".repeat(40_000)); 200]);
        let consumers = Vec::from_iter((0..GROUPS).map(|group| {
            let mut client = broker.client();
            client.send("GET", &queue.pop_target(&query(group)), None);
            client.wait_for_response();
            client
        }));
        let requeued = |depth: Value| {
            let groups = depth["groups"].as_array().unwrap().iter();
            groups.filter(|group| group["pending"] == 200).count()
        };
        bystander.get("/health").expect(200);
        broker.while_stopped(|| {
            consumers.into_iter().for_each(Client::reset);
            bystander.send("GET", "/api/v1/ephemeral/queues/q/depth", None);
        });
        assert!(requeued(bystander.read().expect(200)) < GROUPS / 2);
        eventually_within(TIMEOUT, "all messages are requeued", || {
            requeued(queue.depth()) == GROUPS
        });
    }
}

fn wait_until_released(broker: &Broker) {
    let used = |budget| broker.sample(&format!(r#"queen_buffer_bytes{{budget="{budget}"}}"#));
    eventually_within(TIMEOUT, "the budgets are unused", || {
        used("requests") + used("responses") == 0.0
    });
}

const GROUPS: usize = 8;

/// Pops 8 MB per group, more than the socket buffers take, and reads nothing until all pops are done.
fn pop_without_reading(
    broker: &Broker,
    queue: &Queue,
    partition: &str,
    count: usize,
    is_long_poll: bool,
) {
    let query = |group| format!("group=g{group}&batch=100&autoAck={}", group % 2 == 0);
    let start_pops = || {
        Vec::from_iter((0..GROUPS).map(|group| {
            let mut client = broker.client();
            client.send(
                "GET",
                &queue.pop_target(&format!("{}&wait=true&timeout=100000", query(group))),
                None,
            );
            client
        }))
    };
    assert!((0..GROUPS).all(|group| queue.pop(&query(group)).is_empty()));
    wait_until_released(broker);
    let parked = is_long_poll.then(start_pops);
    eventually_within(TIMEOUT, "the pops wait", || {
        !is_long_poll || queue.waiting() == GROUPS as u64
    });
    queue.push_to(partition, &vec![json!("x".repeat(8_000_000 / count)); count]);
    let clients = parked.unwrap_or_else(start_pops);
    clients.iter().for_each(Client::wait_for_response);

    let bystander = broker.queue("bystander");
    bystander.push(&[json!(1)]);
    assert_eq!(bystander.pop_payloads(""), [1]);

    let responses = Vec::from_iter(clients.into_iter().map(|mut client| client.read()));
    let large = responses.iter().filter(|response| response.body.len() > 2 * MIB).count();
    assert!((1..=4).contains(&large), "{large} large responses");
    for (group, response) in responses.iter().enumerate() {
        let mut messages = Vec::new();
        match response.status {
            200 => messages = Message::all(response),
            _ => response.assert_error(429, "overloaded"),
        }
        wait_until_released(broker);
        messages.extend(queue.pop(&query(group)));
        assert_eq!(messages.len(), count);
        assert!(messages.iter().all(|message| message.attempts == 1));
    }
}

#[test]
fn unread_responses_are_bounded_and_lose_nothing() {
    each_driver(|builder| {
        let broker = builder.start();
        for (partition, count, is_long_poll) in
            [("Default", 1, true), ("a", 1, true), ("b", 1, false), ("c", 20, false)]
        {
            pop_without_reading(&broker, &broker.queue("unread"), partition, count, is_long_poll);
        }
    });
}

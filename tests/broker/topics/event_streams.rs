//! Topics as Server-Sent Events. `tests/clients/event_streams.py` covers curl, browsers and nginx.

use std::ops::Range;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use queen_auth::{Algorithm, sign_token};
use serde_json::{Value, json};

use super::scenarios::{join, publish, scenarios, send_with};
use crate::catalog::fixtures::{broker_on, wait_until_connected};
use crate::server::caching::cache_control;
use crate::support::event_stream::{Event, EventStream, SUBSCRIBE_PATH};
use crate::support::queue::{name_with_owners, numbers};
use crate::support::session::calls::Frame;
use crate::support::setup::in_parallel;
use crate::support::tls::Certificate;
use crate::support::token::{SECRET, bearer, bearer_with};
use crate::support::{
    Broker, BrokerBuilder, Client, Cluster, Database, Queue, Session, Setup, encode, eventually,
    eventually_within, shared,
};

const MIB: u64 = 1 << 20;
const CONNECTIONS: &str = "/api/v1/activity/connections";

scenarios! {
    publishes_and_pushes_arrive_in_order,
    line_breaks_do_not_split_an_event,
    reset_is_a_gap,
    stalled_reader_gets_a_gap_at_each_hole,
    stream_is_a_member_until_it_closes,
}

#[track_caller]
fn subscribe(broker: &Broker, queue: &str) -> EventStream {
    EventStream::open(broker.plain_client(), &format!("queue={queue}"))
}

fn members(mut client: Client, queue: &str) -> Vec<Value> {
    let target = format!("/api/v1/ephemeral/queues/{queue}/members?limit=1000");
    serde_json::from_value(client.get(&target).expect(200)["members"].take()).unwrap()
}

/// Reads the end of a series whose payloads are numbers, or arrays that start with one. Asserts that
/// each hole has a gap, and returns the number of holes.
#[track_caller]
fn read_series(stream: &mut EventStream, series: Range<u64>) -> usize {
    let (mut next, mut has_gap, mut holes) = (series.start, false, 0);
    while next < series.end {
        match stream.event() {
            Event::Gap => has_gap = true,
            Event::Message(data) => {
                let number = data["payload"].get(0).unwrap_or(&data["payload"]).as_u64().unwrap();
                assert!(number == next || (number > next && has_gap), "{number} for {next}");
                holes += usize::from(number > next);
                (next, has_gap) = (number + 1, false);
            }
            other => panic!("{other:?}"),
        }
    }
    holes
}

fn publishes_and_pushes_arrive_in_order(broker: &Broker, queue: &Queue) {
    publish(queue, &["too early"]);
    let mut stream = subscribe(broker, &queue.name);
    publish(queue, &[json!({"a": "é\n"})]);
    assert_eq!(stream.event(), Event::Message(json!({"payload": {"a": "é\n"}, "subject": null})));
    for body in [json!({}), json!({"partition": "p"})] {
        send_with(queue, body, &numbers(0..2_000));
        (0..2_000).for_each(|number| assert_eq!(stream.payload(), number));
    }
}

fn line_breaks_do_not_split_an_event(broker: &Broker, queue: &Queue) {
    let mut old_client = broker.plain_client();
    let request = format!("GET {SUBSCRIBE_PATH}?queue={} HTTP/1.0\r\n\r\n", queue.name);
    old_client.send_raw(request.as_bytes());
    let mut streams = [subscribe(broker, &queue.name), EventStream::start(old_client)];
    assert_eq!(streams[1].head.header("transfer-encoding"), None);
    let mut session = broker.session();
    let subscriber = session.subscribe(&queue.name, json!({"credit": 99}));
    for bytes in [1, 16_370, 16_390, 300_000] {
        for space in ["", "\n\n", "\r", "\r\n\r\n"] {
            let text = "x".repeat(bytes);
            let payload = format!("[{space}\"{text}\"{space}]");
            let ids =
                session.call_all([&*payload, "0"].map(|it| Frame::publish_text(&queue.name, it)));
            session.expect_published(ids);
            for stream in &mut streams {
                assert!(stream.payload() == json!([text]), "{bytes} {space:?}");
                assert_eq!(stream.payload(), 0);
            }
            assert!(session.next_message(subscriber).payload == payload.as_bytes());
            session.next_message(subscriber);
        }
    }
}

fn reset_is_a_gap(broker: &Broker, queue: &Queue) {
    let mut stream = subscribe(broker, &queue.name);
    publish(queue, &numbers(0..1_000));
    queue.reset();
    while stream.event() != Event::Gap {}
    publish(queue, &numbers(1_000..1_010));
    assert_eq!(read_series(&mut stream, 1_000..1_010), 0);
}

fn stalled_reader_gets_a_gap_at_each_hole(broker: &Broker, queue: &Queue) {
    queue.configure(json!({"maxLength": 4}));
    let mut stream = subscribe(broker, &queue.name);
    // Together, these exceed the socket buffers.
    let text = "x".repeat(100_000);
    (0..100).for_each(|number| publish(queue, &[json!([number, text])]));
    assert!(read_series(&mut stream, 0..100) > 0);
}

fn stream_is_a_member_until_it_closes(broker: &Broker, queue: &Queue) {
    let query = format!("queue={}&label={}", queue.name, encode(r#"{"name": "ada"}"#));
    let list = || members(broker.plain_client(), &queue.name);
    for is_reset in [false, true] {
        let stream = EventStream::open(broker.plain_client(), &query);
        let [member] = &list()[..] else { panic!("{:?}", list()) };
        assert_eq!(
            json!([member["kind"], member["label"]]),
            json!(["subscriber", {"name": "ada"}])
        );
        if is_reset {
            crate::support::client::reset(stream.socket());
        } else {
            stream.socket().shutdown(std::net::Shutdown::Both).unwrap();
        }
        // No output is due before the first comment, so this does not rely on a failed write.
        eventually_within(Duration::from_secs(9), "the member has left", || list().is_empty());
    }
}

#[test]
fn works_over_tls_on_each_driver_and_on_many_shards() {
    let certificate = Certificate::new();
    let setups = [Setup::each_driver_with(2), vec![Setup::with_shards(24)]].concat();
    in_parallel(&setups, |&setup| {
        let broker = BrokerBuilder::new(setup).with_tls(&certificate).start();
        let mut stream = subscribe(&broker, "q");
        let payloads = [json!(1), json!("x".repeat(300_000)), json!(2)];
        broker.session().publish_all("q", payloads.clone());
        payloads.iter().for_each(|payload| assert!(stream.payload() == *payload));
        broker.send_sigterm();
        stream.expect_error("ephemeral_unavailable");
        assert!(broker.wait_for_exit().success());
    });
}

#[test]
fn invalid_requests_get_ordinary_errors() {
    let broker = shared(BrokerBuilder::any());
    let mut client = broker.plain_client();
    let long_label = format!("queue=q&label={}", "1".repeat(1_025));
    for query in ["", "queue=", "queue=q&label=ada", "queue=q&token=a", &long_label] {
        client.get(&format!("{SUBSCRIBE_PATH}?{query}")).assert_error(400, "ephemeral_bad_request");
    }
    let target = format!("{SUBSCRIBE_PATH}?queue=q");
    let response = client.request("HEAD", &target, None);
    assert_eq!((response.status, response.header("allow")), (405, Some("GET, OPTIONS")));

    let requests = ["/livez", &target].map(|target| client.request_bytes("GET", target, None));
    client.send_raw(&requests.concat());
    client.read().expect(200);
    client.read().assert_error(400, "ephemeral_bad_request");
}

#[test]
fn only_allowed_origins_may_subscribe() {
    let broker = BrokerBuilder::any().set("QUEEN_CORS_ORIGINS", "https://app.example").start();
    let from = |origin| broker.plain_client().with_header("origin", origin);
    let head = EventStream::open(from("https://app.example"), "queue=q").head;
    assert_eq!(head.header("access-control-allow-origin"), Some("*"));
    assert_eq!(head.header("x-accel-buffering"), Some("no"));
    assert_eq!(cache_control(&head), ["no-store, no-transform"]);
    let response = from("https://other.example").get(&format!("{SUBSCRIBE_PATH}?queue=q"));
    response.assert_error(403, "origin_not_allowed");
}

fn with_auth() -> BrokerBuilder {
    BrokerBuilder::any().set("JWT_ENABLED", "on").set("JWT_SECRET", SECRET).set("JWT_CLOCK_SKEW", 0)
}

#[test]
fn stream_needs_a_consumer_token_and_is_a_connection() {
    let broker = with_auth().start();
    let client = |token: &str| broker.plain_client().with_header("authorization", token);
    let scoped = |role: &str, action: &str| {
        let scope = json!({"ephemeral": {action: ["q"]}});
        client(&bearer_with(json!({"role": role, "sub": "ada", "queen_scope": scope})))
    };
    let target = format!("{SUBSCRIBE_PATH}?queue=q");
    broker.plain_client().get(&target).assert_error(401, "unauthorized");
    scoped("write-only", "consume").get(&target).assert_error(403, "forbidden");
    scoped("end-user", "consume").get(&target).assert_error(403, "forbidden");
    scoped("read-write", "produce").get(&target).assert_error(403, "scope_denied");

    let mut stream = EventStream::open(scoped("read-write", "consume"), "queue=q");
    let mut publisher = Session::connect(client(&bearer("write-only", "b\"ob")), json!({}));
    for payload in [json!(1), json!("x".repeat(20_000))] {
        publisher.publish("q", payload.clone());
        assert_eq!(stream.event(), Event::Message(json!({"payload": payload, "subject": "b\"ob"})));
    }
    let admin = || client(&bearer("admin", "root"));
    assert_eq!(members(admin(), "q")[0]["subject"], "ada");
    let row =
        admin().get(&format!("{CONNECTIONS}?search=ada")).expect(200)["connections"][0].take();
    assert_eq!(json!([row["library"], row["subscribes"]]), json!(["event-stream", ["q"]]));
    admin().delete(&format!("{CONNECTIONS}/{}", row["id"].as_str().unwrap())).expect(200);
    stream.expect_error("ephemeral_unavailable");
}

#[test]
fn expired_token_is_an_error() {
    let broker = shared(with_auth());
    let expiry = SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_secs() + 5;
    let claims = json!({"role": "read-write", "exp": expiry});
    let token = sign_token(Algorithm::HS256, SECRET.as_bytes(), &claims).unwrap();
    let client = broker.plain_client().with_header("authorization", &format!("Bearer {token}"));
    EventStream::open(client, "queue=expiring").expect_error("unauthorized");
}

#[test]
fn grants_and_quotas_apply() {
    const TENANT: &str = "00000000-0000-0000-0000-00000000000a";
    let database = Database::create();
    let broker = broker_on(&database).set("QUEEN_TENANCY_HEADER", "on").start();
    wait_until_connected(&broker);
    let client = || broker.plain_client().with_header("x-queen-tenant", TENANT);
    let request = |queue| client().get(&format!("{SUBSCRIBE_PATH}?queue={queue}"));
    request("q").assert_error(403, "feature_gated");

    let path = format!("/api/v1/system/grants/{TENANT}");
    broker.plain_client().request("PUT", &path, Some(br#"{"maxQueues":1}"#)).expect(200);
    let stream = EventStream::open(client(), "queue=q");
    request("second").assert_error(403, "ephemeral_quota_exceeded");
    broker.plain_client().delete(&path).expect(200);
    stream.expect_error("feature_gated");
}

/// Publishes a series through `broker` during `fault`, and until the stream has joined a new owner.
fn assert_holes_have_gaps(
    broker: &Broker,
    queue: &str,
    fault: impl FnOnce() + Send,
    is_over: impl Fn() -> bool,
) {
    let mut stream = subscribe(broker, queue);
    let mut client = broker.plain_client();
    let mut accepted = Vec::new();
    let mut series = 0_u64..;
    let mut publish_next = || {
        let number = series.next().unwrap();
        let body = json!({"queue": queue, "publish": true, "messages": [{"payload": number}]});
        let is_accepted = client.post("/api/v1/ephemeral/push", &body).status == 201;
        accepted.extend(is_accepted.then_some(number));
        is_accepted
    };
    assert!(publish_next());
    assert_eq!(stream.payload(), 0);
    std::thread::scope(|scope| {
        let fault = scope.spawn(fault);
        eventually_within(Duration::from_secs(90), "the stream is registered again", || {
            publish_next() && fault.is_finished() && is_over()
        });
    });
    assert!(publish_next());

    let (mut missing, mut has_gap, mut gaps) = (accepted.split_off(1), false, 0);
    while !missing.is_empty() || gaps == 0 {
        match stream.event() {
            Event::Gap => (has_gap, gaps) = (true, gaps + 1),
            Event::Message(data) => {
                let number = data["payload"].as_u64().unwrap();
                let is_hole = missing.first().is_some_and(|&first| first < number);
                assert!(has_gap || !is_hole, "a hole before {number}");
                missing.retain(|&it| it > number);
                has_gap = false;
            }
            other => panic!("{other:?}"),
        }
    }
}

fn has_member(broker: &Broker, queue: &str) -> bool {
    let page = broker.plain_client().get(&format!("/api/v1/ephemeral/queues/{queue}/members"));
    page.status == 200 && page.json()["members"] != json!([])
}

#[test]
fn each_hole_of_a_move_has_a_gap() {
    let database = Database::create();
    let first = join(&database);
    first.wait_for_brokers(1);
    let queue = name_with_owners(2, 1, 2);
    let second = std::sync::OnceLock::new();
    let grow =
        || crate::support::wait_until_formed(&[&first, second.get_or_init(|| join(&database))]);
    assert_holes_have_gaps(&first, &queue, grow, || has_member(second.get().unwrap(), &queue));
}

#[test]
#[ignore = "slow"]
fn each_hole_of_a_killed_owner_has_a_gap() {
    let Cluster { brokers: [first, owner], .. } = &Cluster::start();
    let queue = name_with_owners(2, 1, 2);
    let kill = || {
        owner.kill();
        first.wait_for_brokers(1);
    };
    assert_holes_have_gaps(first, &queue, kill, || has_member(first, &queue));
}

#[test]
fn drain_ends_only_the_streams_of_its_broker() {
    let Cluster { brokers: [other, stopping], .. } = &Cluster::start();
    let queue = name_with_owners(2, 1, 2);
    let ended = subscribe(stopping, "other");
    let drain = || {
        stopping.send_sigterm();
        ended.expect_error("ephemeral_unavailable");
        assert!(stopping.wait_for_exit().success());
    };
    assert_holes_have_gaps(other, &queue, drain, || has_member(other, &queue));
}

#[test]
#[ignore = "slow"]
fn quiet_stream_gets_comments_and_outlives_the_idle_timeouts() {
    let broker = BrokerBuilder::any().set("QUEEN_IDLE_TIMEOUT_MS", 1_000).start();
    let start = Instant::now();
    let mut stream = subscribe(&broker, "q");
    for seconds in [10, 20] {
        assert_eq!(stream.event_or_comment(), Event::Comment);
        assert!(start.elapsed() >= Duration::from_secs(seconds));
    }
    broker.session().publish("q", 1);
    assert_eq!(stream.payload(), 1);
}

/// That is more than a subscriber can have credit for.
#[test]
#[ignore = "slow"]
fn over_a_million_messages_arrive_with_flat_memory() {
    const BATCH: u64 = 5_000;
    let broker = BrokerBuilder::any().start();
    let queue = broker.queue_named("q");
    let mut stream = subscribe(&broker, "q");
    let mut early_bytes = 0;
    for start in (0..1_100_000).step_by(BATCH as usize) {
        publish(&queue, &numbers(start..start + BATCH));
        for number in start..start + BATCH {
            let text = std::iter::repeat_with(|| stream.read_text().unwrap());
            let expected = format!("data: {{\"payload\":{number},\"subject\":null}}\n\n");
            assert_eq!({ text }.find(|text| !text.starts_with(':')), Some(expected));
        }
        if start == 200_000 {
            early_bytes = broker.resident_bytes();
        }
    }
    let late_bytes = broker.resident_bytes();
    assert!(late_bytes < early_bytes + 16 * MIB, "{early_bytes} {late_bytes}");
}

#[test]
#[ignore = "slow"]
fn stalled_readers_stay_within_the_budget_and_are_closed() {
    const BUDGET_BYTES: u64 = 16 * MIB;
    let broker = BrokerBuilder::any().set("QUEEN_RESPONSE_BUFFER_BYTES", BUDGET_BYTES).start();
    let queue = broker.queue_named("q");
    let stalled = Vec::from_iter((0..200).map(|_| subscribe(&broker, "q")));
    let mut reader = subscribe(&broker, "q");
    let count = || members(broker.plain_client(), "q").len();
    let used_bytes = || broker.sample(r#"queen_buffer_bytes{budget="responses"}"#) as u64;
    let start = Instant::now();
    for number in 0..40 {
        // If each stream counted a large one separately, the budget would hold back the reader.
        let payload = json!([number, "x".repeat([2_000, 400_000][number % 2])]);
        publish(&queue, std::slice::from_ref(&payload));
        assert!(reader.payload() == payload);
        assert!(used_bytes() <= BUDGET_BYTES, "{}", used_bytes());
    }
    // The reader has not had to wait for their end.
    assert_eq!(count(), 201);
    eventually_within(Duration::from_secs(90), "a stalled reader is closed", || count() < 201);
    assert!(start.elapsed() >= Duration::from_secs(30));
    eventually_within(Duration::from_secs(90), "all of them are closed", || {
        broker.sample("queen_sessions") == 1.0
    });
    eventually("the budget is unused", || used_bytes() == 0);
    drop(stalled);
}

#[test]
fn readers_stalled_on_different_messages_are_reset_when_the_budget_is_short() {
    in_parallel(&Setup::each_driver_with(1), |&setup| {
        let broker = BrokerBuilder::new(setup).set("QUEEN_RESPONSE_BUFFER_BYTES", 16 * MIB).start();
        // One exceeds the socket buffers, and two exceed half of the budget.
        let payload = json!("x".repeat(7_000_000));
        let _stalled = ["a", "b"].map(|queue| {
            let stream = subscribe(&broker, queue);
            publish(&broker.queue_named(queue), std::slice::from_ref(&payload));
            stream
        });
        // Their writes time out only after 30 s.
        eventually_within(Duration::from_secs(25), "a stalled reader is reset", || {
            broker.sample("queen_sessions") < 2.0
        });
        let mut reader = subscribe(&broker, "c");
        let payload = json!("x".repeat(20_000));
        publish(&broker.queue_named("c"), std::slice::from_ref(&payload));
        assert!(reader.payload() == payload);
    });
}

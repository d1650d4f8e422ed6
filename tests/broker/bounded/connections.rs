//! The budgets that all routes share: tenants get fair shares of them, and connections and sessions
//! cannot buffer much outside them.

use std::io::Read;
use std::time::Duration;

use serde_json::json;

use crate::support::session::frame_header;
use crate::support::setup::in_parallel;
use crate::support::{
    Broker, BrokerBuilder, Client, Cluster, Database, Session, Setup, eventually,
};

const PUSH: &str = "/api/v1/ephemeral/push";
const MIB: usize = 1 << 20;
const GREEDY: &str = "00000000-0000-0000-0000-00000000000a";
const OTHER: &str = "00000000-0000-0000-0000-00000000000b";

fn one_shard() -> BrokerBuilder {
    BrokerBuilder::any().set("QUEEN_SHARDS", 1).set("QUEEN_HEAD_TIMEOUT_MS", 600_000)
}

fn with_tenants() -> BrokerBuilder {
    one_shard().set("QUEEN_TENANCY_HEADER", "on").set("QUEEN_EPHEMERAL_REQUIRE_GRANT", "off")
}

fn client(broker: &Broker, tenant: &str) -> Client {
    broker.plain_client().with_header("x-queen-tenant", tenant)
}

fn used_bytes(broker: &Broker, budget: &str) -> usize {
    broker.sample(&format!(r#"queen_buffer_bytes{{budget="{budget}"}}"#)) as usize
}

#[test]
fn unfinished_bodies_of_one_tenant_leave_room_for_others() {
    for is_session in [false, true] {
        let broker = with_tenants().set("QUEEN_REQUEST_BUFFER_BYTES", 16 * MIB).start();
        let head = format!(
            "POST {PUSH} HTTP/1.1\r\nhost: a\r\nx-queen-tenant: {GREEDY}\r\n\
             content-length: {}\r\n\r\n",
            2 * MIB
        );
        let unfinished = vec![b' '; 2 * MIB - 1];
        let (mut clients, mut sessions) = (Vec::new(), Vec::new());
        // The broker stops reading when the share is used up.
        let timeout = Some(Duration::from_millis(200));
        for count in 1..=8 {
            if is_session {
                let mut session = Session::connect(client(&broker, GREEDY), json!({}));
                session.send_raw(&frame_header(0x81, 2 * MIB));
                session.stream().set_write_timeout(timeout.filter(|_| count > 3)).unwrap();
                let _ = session.try_send_raw(&unfinished);
                sessions.push(session);
            } else {
                let mut client = broker.plain_client();
                client.send_raw(head.as_bytes());
                client.stream().set_write_timeout(timeout.filter(|_| count > 3)).unwrap();
                let _ = client.try_send_raw(&unfinished);
                clients.push(client);
            }
            let reserved_bytes = count.min(3) * 2 * MIB;
            eventually("the body is charged", || used_bytes(&broker, "requests") >= reserved_bytes);
        }
        // The others wait with their share of the quarter that is reserved for medium buffers.
        assert!(used_bytes(&broker, "requests") <= 9 * MIB);
        let body = json!({"queue": "q", "messages": [{"payload": "x".repeat(2 * MIB)}]});
        client(&broker, OTHER).post(PUSH, &body).expect(201);
    }
}

/// Lets one tenant leave large pops unread until it is refused, and then pops for another.
fn assert_unread_pops_leave_room(broker: &Broker, push: impl Fn(&mut Client), pop: &str) {
    for tenant in [GREEDY, OTHER] {
        push(&mut client(broker, tenant));
    }
    let mut unread = Vec::new();
    let is_refused = |group| {
        let mut client = client(broker, GREEDY);
        client.send("GET", &format!("{pop}g{group}"), None);
        let mut status_line = [0; 12];
        client.stream().read_exact(&mut status_line).unwrap();
        unread.push(client);
        status_line.ends_with(b"429")
    };
    assert!((0..12).any(is_refused));
    let response = client(broker, OTHER).get(&format!("{pop}g0"));
    assert_eq!(response.status, 200);
    assert!(response.body.len() > POP_BYTES);
}

/// More than the socket buffers take.
const POP_BYTES: usize = 7_000_000;

#[test]
fn unread_responses_of_one_tenant_leave_room_for_others() {
    let broker = with_tenants().set("QUEEN_RESPONSE_BUFFER_BYTES", 32 * MIB).start();
    let body = json!({"queue": "q", "messages": [{"payload": "x".repeat(POP_BYTES)}]});
    let push = |client: &mut Client| _ = client.post(PUSH, &body).expect(201);
    assert_unread_pops_leave_room(&broker, push, "/api/v1/ephemeral/pop?queue=q&group=");
}

#[test]
fn unread_responses_of_one_tenant_do_not_hold_up_the_topics_of_others() {
    let broker = with_tenants().set("QUEEN_MEMORY_BYTES", 256 * MIB).start();
    let body = json!({"queue": "q", "messages": [{"payload": "x".repeat(900_000)}]});
    client(&broker, GREEDY).post(PUSH, &body).expect(201);
    let _unread = [1, 2, 3].map(|group| {
        let mut client = client(&broker, GREEDY);
        client.send("GET", &format!("/api/v1/ephemeral/pop?queue=q&group=g{group}"), None);
        client.wait_for_response();
        client
    });
    let is_short = || used_bytes(&broker, "responses") > 2 * MIB;
    assert!(is_short());

    let mut session = Session::connect(client(&broker, OTHER), json!({}));
    let subscriber = session.subscribe("topic", json!({"credit": 3}));
    let payloads = [20_000, 500_000, 1].map(|bytes| json!("x".repeat(bytes)));
    for payload in &payloads {
        session.publish("topic", payload.clone());
    }
    assert!(session.payloads(subscriber, 3) == payloads);
    assert!(is_short(), "the messages have waited until the other tenant was disconnected");
}

#[test]
fn unread_forwarded_responses_of_one_tenant_leave_credits_for_others() {
    let cluster = Cluster::start_with(with_tenants().set("QUEEN_RESPONSE_BUFFER_BYTES", 64 * MIB));
    let [_leader, follower] = cluster.brokers;
    let body = json!({"items": [{"queue": "q", "payload": "x".repeat(POP_BYTES)}]});
    let push = |client: &mut Client| {
        assert_eq!(client.post("/api/v1/push", &body).expect(201)[0]["status"], "queued");
    };
    let pop = "/api/v1/pop/queue/q?subscriptionMode=all&consumerGroup=";
    assert_unread_pops_leave_room(&follower, push, pop);
}

#[test]
fn lock_holders_count_against_the_response_budget() {
    let database = Database::create();
    let plan = one_shard().set("QUEEN_RESPONSE_BUFFER_BYTES", 16 * MIB).set("QUEEN_DURABLE", "on");
    let broker = plan.set("DATABASE_URL", database.url()).start();
    let locks = |op| broker.plain_client().post("/api/v1/locks", &json!([op]));
    let get = json!({"op": "get", "name": "l"});
    eventually("the engine is ready", || locks(get.clone()).status == 200);
    database.execute(
        "INSERT INTO queen.kv
         SELECT '00000000-0000-0000-0000-000000000001', 1, NULL, 0, 0, 'queen-locks', 'l#' || n,
                jsonb_build_object('owner', repeat('o', 2000))::text
         FROM generate_series(0, 1023) AS n",
    );
    let body = json!({"queue": "q", "messages": [{"payload": "x".repeat(POP_BYTES)}]});
    broker.plain_client().post(PUSH, &body).expect(201);
    let mut unread = Vec::new();
    let is_refused = |group| {
        let mut client = broker.plain_client();
        client.send("GET", &format!("/api/v1/ephemeral/pop?queue=q&group=g{group}"), None);
        let mut status_line = [0; 12];
        client.stream().read_exact(&mut status_line).unwrap();
        unread.push(client);
        status_line.ends_with(b"429")
    };
    assert!((0..12).any(is_refused));
    assert_eq!(locks(get.clone()).status, 429);
    locks(json!({"op": "acquire", "name": "other", "ttlSeconds": 60})).expect(200);
    drop(unread);
    eventually("the budget is free", || locks(get.clone()).status == 200);
}

#[test]
fn pipelining_stops_when_the_connection_budget_is_used_up() {
    const CONNECTIONS: u64 = 10;
    const DEPTH: usize = 64;
    let broker = one_shard().set("QUEEN_CONNECTION_BUFFER_BYTES", MIB).start();
    let queue = broker.queue_named("q");
    queue.configure(json!({}));
    let target = queue.pop_target("wait=true&timeout=100000&autoAck=true&batch=1");
    let mut clients = Vec::from_iter((0..CONNECTIONS).map(|_| {
        let mut client = broker.plain_client();
        client.send_raw(&client.request_bytes("GET", &target, None).repeat(DEPTH));
        client
    }));
    eventually("pops are waiting", || queue.waiting() >= 48);
    assert!(queue.waiting() < 2 * DEPTH as u64, "{} pops are waiting", queue.waiting());

    broker.session().publish_all("other", [1; 16]);
    (0..40).for_each(|_| queue.push(&vec![json!(1); 16]));
    for client in &mut clients {
        for _ in 0..DEPTH {
            assert_eq!(client.read().expect(200)["messages"][0]["payload"], 1);
        }
    }

    // The budget is free again.
    clients.truncate(1);
    let requests = clients[0].request_bytes("GET", &target, None).repeat(8);
    clients[0].send_raw(&requests);
    eventually("pipelining has resumed", || queue.waiting() == 8);
}

#[test]
fn large_heads_are_limited_by_the_connection_budget() {
    let broker = one_shard().set("QUEEN_CONNECTION_BUFFER_BYTES", MIB).start();
    let head = format!("GET /health HTTP/1.1\r\nhost: a\r\nx: {}", "x".repeat(60_000));
    let mut clients = Vec::from_iter((0..100).map(|_| {
        let mut client = broker.plain_client();
        client.send_raw(head.as_bytes());
        client
    }));
    let mut rejected = None;
    eventually("a head is rejected", || {
        rejected = clients.iter().position(|client| !client.is_reusable());
        rejected.is_some()
    });
    clients[rejected.unwrap()].read().assert_error(429, "overloaded");
    broker.plain_client().get("/health").expect(200);
}

/// Pipelines `count` long polls on the queue `q`.
fn pipeline_pops(mut client: Client, count: usize) -> Client {
    let target = "/api/v1/ephemeral/pop?queue=q&wait=true&timeout=100000&autoAck=true&batch=1";
    client.send_raw(&client.request_bytes("GET", target, None).repeat(count));
    client
}

#[test]
fn pipelining_of_one_tenant_leaves_room_for_others() {
    let broker = with_tenants().set("QUEEN_CONNECTION_BUFFER_BYTES", MIB).start();
    let [greedy, other] = [GREEDY, OTHER].map(|tenant| {
        let queue = broker.queue_named("q").with_header("x-queen-tenant", tenant);
        queue.configure(json!({}));
        queue
    });
    let _greedy = [(); 40].map(|()| pipeline_pops(client(&broker, GREEDY), 64));
    eventually("the share is used up", || greedy.waiting() >= 56);

    let _other = pipeline_pops(client(&broker, OTHER), 8);
    eventually("the other tenant can pipeline", || other.waiting() == 8);
    let mut client = client(&broker, OTHER);
    client.get("/api/v1/ephemeral/pop?queue=empty");
    client.with_header("x", &"x".repeat(60_000)).get("/health").expect(200);
}

#[test]
fn paused_connections_notice_a_disconnect() {
    // The budget pauses the connections of one shard, and the limit on pipelining those of two.
    in_parallel(&[1, 2].map(Setup::each_driver_with).concat(), |&setup| {
        let budget_bytes = if setup.shards == 1 { MIB } else { 512 * MIB };
        let builder = BrokerBuilder::new(setup).set("QUEEN_CONNECTION_BUFFER_BYTES", budget_bytes);
        let broker = builder.start();
        let queue = broker.queue_named("q");
        queue.configure(json!({}));
        // Only some of each connection's pops start. The rest is unread input.
        let clients = [(); 8].map(|()| pipeline_pops(broker.plain_client(), 100));
        eventually("pops are waiting", || queue.waiting() >= 24);
        drop(clients);
        eventually("the pops are cancelled", || queue.waiting() == 0);
    });
}

#[test]
fn paused_connection_is_served_after_a_half_close() {
    const PUSHES: usize = 500;
    let broker = BrokerBuilder::any().set("QUEEN_SHARDS", 2);
    let broker = broker.set("QUEEN_CONNECTION_BUFFER_BYTES", MIB).start();
    let mut client = broker.plain_client();
    for number in 0..PUSHES {
        let body = json!({"queue": format!("q{}", number % 16), "messages": [{"payload": 1}]});
        client.send("POST", PUSH, Some(body.to_string().as_bytes()));
    }
    client.shutdown_write();
    for _ in 0..PUSHES {
        client.read().expect(201);
    }
}

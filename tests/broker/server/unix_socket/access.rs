//! The socket has the authentication and the limits of the port.

use super::*;
use crate::support::Session;
use crate::support::session::calls::Frame;
use crate::support::session::raw_frame;
use crate::support::token::{SECRET, bearer, bearer_with};

const QUEUES: &str = "/api/v1/ephemeral/queues";

fn with_auth(builder: BrokerBuilder) -> BrokerBuilder {
    builder.set("JWT_SECRET", SECRET)
}

fn with_role(client: Client, role: &str) -> Client {
    client.with_header("authorization", &bearer(role, "ada"))
}

#[test]
fn tokens_and_roles_apply() {
    let (socket, broker) = start(with_auth(BrokerBuilder::any()));
    let push = push_body(&broker.queue("jobs"), 1);
    socket.client().post(PUSH, &push).expect(401);
    with_role(socket.client(), "read-only").post(PUSH, &push).expect(403);
    with_role(socket.client(), "write-only").post(PUSH, &push).expect(201);
}

#[test]
fn host_and_origin_are_checked() {
    let (socket, _broker) = start(BrokerBuilder::any());
    let mut page = socket.client().with_header("origin", "https://other.example");
    page.get(QUEUES).assert_error(403, "origin_not_allowed");
    let mut proxy = socket.client();
    proxy.send_raw(format!("GET {QUEUES} HTTP/1.1\r\nhost: other.example\r\n\r\n").as_bytes());
    proxy.read().assert_error(403, "host_not_allowed");

    let (socket, _broker) = start(BrokerBuilder::any().set("QUEEN_ALLOWED_HOSTS", "queen.example"));
    socket.client().get(QUEUES).expect(200);
}

#[test]
fn connection_limit_is_shared_with_the_port() {
    let (socket, broker) = start(with_auth(BrokerBuilder::any()).set("QUEEN_MAX_CONNECTIONS", 2));
    let connect = || [socket.client(), broker.plain_client()].map(|it| with_role(it, "admin"));
    let mut admitted = connect();
    admitted.iter_mut().for_each(|client| _ = client.get(QUEUES).expect(200));
    for mut client in connect() {
        client.get(QUEUES).assert_error(503, "too_many_connections");
    }

    // Anonymous connections beyond the 64 reserved ones are evicted.
    let mut oldest = socket.client();
    oldest.get("/livez").expect(200);
    let mut anonymous = Vec::new();
    eventually("the oldest connection is evicted", || {
        anonymous.extend([(); 8].map(|()| socket.client()));
        anonymous.last_mut().unwrap().get("/livez").expect(200);
        !oldest.is_reusable()
    });
    admitted[0].get(QUEUES).expect(200);
}

#[test]
fn listing_and_audit_log_name_the_clients_process() {
    let (socket, broker) = start(BrokerBuilder::any());
    let uid = rustix::process::geteuid().as_raw();
    let address = format!("unix:pid={},uid={uid}", std::process::id());
    let _session = Session::connect(socket.client(), json!({}));
    let listing = socket.client().get("/api/v1/activity/connections?search=unix:").expect(200);
    assert_eq!(listing["connections"][0]["address"], address, "{listing}");
    socket.client().post("/api/v1/ephemeral/configure", &json!({"queue": "jobs", "options": {}}));
    broker.wait_for_log(&format!("address={address} "));
}

#[test]
fn end_user_over_its_rate_is_paused_until_it_leaves() {
    each_driver(|builder| {
        let (socket, broker) = start(with_auth(builder).set("QUEEN_USER_RATE", 1));
        let scope = json!({"ephemeral": {"produce": ["*"]}});
        let token = bearer_with(json!({"role": "end-user", "sub": "ada", "queen_scope": scope}));
        let client = socket.client().with_header("authorization", &token);
        let mut session = Session::connect(client, json!({}));
        // The burst is 512 frames, and 18 more are read per second.
        let pongs = |count| raw_frame(0x8a, "").repeat(count);
        session.send_raw(&pongs(530));
        session.request(Frame::publish("news", 1));
        session.ping();

        session.send_raw(&pongs(10_000));
        drop(session);
        eventually("the session is removed", || broker.sample("queen_sessions") == 0.0);
    });
}

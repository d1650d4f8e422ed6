//! Scopes on ephemeral queues, sessions and system routes, on one broker and through a second one.

use std::assert_matches;
use std::sync::Arc;

use serde_json::{Value, json};

use crate::support::queue::name_with_owners;
use crate::support::session::calls::{BROADCAST, Frame, WAIT};
use crate::support::session::topics::subscribe_frame;
use crate::support::token::{SECRET, bearer, bearer_with};
use crate::support::{
    Broker, BrokerBuilder, Client, Cluster, Queue, Response, Session, shared, unique,
};

const ACTIONS: [&str; 3] = ["produce", "consume", "manage"];
const PUSH: &str = "/api/v1/ephemeral/push";

fn with_auth(builder: BrokerBuilder) -> BrokerBuilder {
    builder.set("JWT_ENABLED", "on").set("JWT_SECRET", SECRET)
}

fn broker() -> Arc<Broker> {
    shared(with_auth(BrokerBuilder::any()))
}

/// The role is `admin`, so only the scope can deny a request.
fn authorization(scope: Value) -> String {
    bearer_with(json!({"role": "admin", "sub": "ada", "queen_scope": scope}))
}

fn client(broker: &Broker, actions: Value) -> Client {
    let token = authorization(json!({"ephemeral": actions}));
    broker.plain_client().with_header("authorization", &token)
}

fn session(broker: &Broker, actions: Value) -> Session {
    Session::connect(client(broker, actions), json!({}))
}

fn unscoped(broker: &Broker) -> Client {
    broker.plain_client().with_header("authorization", &bearer("admin", "root"))
}

/// Accesses the queue with a token that has no scope.
fn queue(broker: &Broker, name: &str) -> Queue {
    broker.queue_named(name).with_header("authorization", &bearer("admin", "root"))
}

fn push_body(queue: &str) -> Value {
    json!({"queue": queue, "messages": [{"payload": 1}]})
}

#[track_caller]
fn assert_denied(response: &Response, name: &str) {
    response.assert_error(403, "scope_denied");
    assert!(response.text().contains(name), "{}", response.text());
}

/// Permits `action` only on `name`, and the other actions on all names.
fn all_but(action: &str, name: &str) -> Value {
    let mut actions = json!({"produce": ["*"], "consume": ["*"], "manage": ["*"]});
    actions[action] = json!([name]);
    actions
}

fn each_route_needs_its_action(broker: &Broker, name: &str) {
    let ack = json!({"queue": name, "acks": [{"id": "e:1:p:1"}]});
    let call = json!({"queue": name, "payload": 1, "timeoutMs": 1, "waitForResponder": true});
    let expiry = json!({"queue": name, "options": {"queueExpiresMs": 600_000}});
    // This one is decoded on another thread.
    let large = json!({"queue": name, "messages": [{"payload": "x".repeat(300_000)}]});
    let observer = queue(broker, name);
    observer.push(&[json!(0)]);
    for (action, method, target, body) in [
        ("produce", "POST", "push".to_owned(), push_body(name)),
        ("produce", "POST", "push".to_owned(), large),
        ("consume", "GET", format!("pop?queue={name}&group=g"), Value::Null),
        (
            "produce",
            "POST",
            "push".to_owned(),
            json!({"queue": name, "publish": true, "messages": [{"payload": 1}]}),
        ),
        ("consume", "POST", "ack".to_owned(), ack.clone()),
        ("consume", "GET", format!("queues/{name}/members"), Value::Null),
        ("manage", "POST", "configure".to_owned(), expiry),
        ("manage", "DELETE", format!("queues/{name}/groups/g"), Value::Null),
        ("manage", "POST", "reset".to_owned(), json!({"queue": name})),
        ("manage", "DELETE", format!("queue/{name}"), Value::Null),
        ("produce", "POST", "request".to_owned(), call),
    ] {
        let target = format!("/api/v1/ephemeral/{target}");
        let body = (!body.is_null()).then(|| body.to_string().into_bytes());
        let send = |actions| client(broker, actions).request(method, &target, body.as_deref());
        let before = observer.row();
        assert_denied(&send(all_but(action, &format!("{name}x*"))), name);
        assert_eq!(observer.row(), before, "{target}");
        let response = send(json!({action: [name]}));
        assert_matches!(response.status, 200 | 201 | 504, "{target}: {}", response.text());
    }
    observer.push(&[json!(0)]);
    let depth = format!("/api/v1/ephemeral/queues/{name}/depth");
    for action in ACTIONS {
        client(broker, json!({action: [name]})).get(&depth).expect(200);
        assert_denied(&client(broker, json!({action: ["other"]})).get(&depth), name);
    }
}

fn each_frame_needs_its_action(broker: &Broker, name: &str) {
    /// Returns the result or the failure.
    type Operation = fn(&mut Session, &str) -> Value;
    fn call(session: &mut Session, name: &str, flags: u8) -> Value {
        session.request(Frame::call(name, 1).with_flags(flags).with_timeout_ms(20)).json()
    }
    let operations: [(&str, Operation); 7] = [
        ("produce", |session, name| {
            let outcome = session.request(Frame::publish(name, 1));
            if outcome.payload.is_empty() { json!({}) } else { outcome.json() }
        }),
        ("consume", |session, name| session.execute(json!({"op": "watch", "queue": name}))),
        ("consume", |session, name| session.execute(json!({"op": "members", "queue": name}))),
        ("produce", |session, name| call(session, name, BROADCAST)),
        ("produce", |session, name| call(session, name, WAIT)),
        ("consume", |session, name| session.execute(subscribe_frame(name))),
        ("consume", |session, name| {
            session.execute(json!({"op": "serve", "queue": name, "slots": 1}))
        }),
    ];
    let observer = queue(broker, name);
    for (action, operation) in operations {
        let mut denied = session(broker, all_but(action, "other"));
        let result = operation(&mut denied, name);
        assert_eq!(result["code"], "scope_denied", "{result}");
        assert!(result["error"].as_str().unwrap().contains(name), "{result}");
        denied.assert_idle();
    }
    assert_eq!(observer.row(), None);
    for (action, operation) in operations {
        let result = operation(&mut session(broker, json!({action: [name]})), name);
        let permitted = ["timeout", "no_responders", "recipients_unknown", "service_overloaded"];
        assert!(result["code"].as_str().is_none_or(|code| permitted.contains(&code)), "{result}");
    }
}

fn worker_replies_without_produce(caller: &Broker, worker: &Broker, name: &str) {
    let mut responder = client(worker, json!({"consume": [name]}));
    let mut calling = client(caller, json!({"produce": [name]}));
    let call = json!({"queue": name, "payload": 1, "timeoutMs": 60_000, "waitForResponder": true});
    for queue in ["_inbox.ada", "_reply.x", name] {
        assert_denied(&responder.post(PUSH, &push_body(queue)), queue);
    }

    let mut responder = session(worker, json!({"consume": [name]}));
    responder.serve(name, json!({}));
    calling.send("POST", "/api/v1/ephemeral/request", Some(call.to_string().as_bytes()));
    assert_eq!(responder.echo().name, "ada");
    assert_eq!(calling.read().expect(200)["payload"], 1);
}

/// Follows `nextAfter` to the end, and returns the names without `prefix`.
fn list_all(client: &mut Client, prefix: &str, query: &str) -> Vec<String> {
    let mut names = Vec::new();
    let mut after = String::new();
    loop {
        let page = client.get(&format!("/api/v1/ephemeral/queues?after={after}&{query}"));
        let page = page.expect(200);
        assert_eq!(page["cellBytes"], 0);
        let rows = page["queues"].as_array().unwrap();
        let name = |row: &Value| row["queue"].as_str().unwrap().replace(prefix, "");
        names.extend(rows.iter().map(name));
        let Some(next) = page["nextAfter"].as_str() else {
            return names;
        };
        assert_eq!(rows.last().unwrap()["queue"], next);
        after = next.to_owned();
    }
}

fn listing_has_only_permitted_names(broker: &Broker) {
    let prefix = format!("{}.", unique("listing"));
    let full = |name: &str| format!("{prefix}{name}");
    let many = Vec::from_iter((0..300).map(|number| format!("m{number:03}")));
    let few = ["a", "a1", "b", "b1", "b2", "c1", "d", "user.ada.1", "user.bob.1", "z"];
    let all = few.into_iter().chain(many.iter().map(String::as_str));
    let pushes = Vec::from_iter(all.map(|name| push_body(&full(name))));
    unscoped(broker).push_all(&pushes);
    let actions = json!({
        "produce": (["d", "b1", "a", "c"].map(full)),
        "consume": (["user.{sub}.*", "b", "a"].map(full)),
        "manage": (["b*", "b2*"].map(full)),
    });
    let mut narrow = client(broker, actions);
    let visible = ["a", "b", "b1", "b2", "d", "user.ada.1"];
    for limit in [1, 2, 3, 6, 100] {
        assert_eq!(list_all(&mut narrow, &prefix, &format!("limit={limit}")), visible);
    }
    for (start, expected) in [("a", &["a"][..]), ("a1", &[]), ("b1", &["b1"]), ("user.b", &[])] {
        assert_eq!(list_all(&mut narrow, &prefix, &format!("prefix={}", full(start))), expected);
    }
    let mut wide = client(broker, json!({"consume": [full("m*")]}));
    assert_eq!(list_all(&mut wide, &prefix, "prefix="), many);
    assert!(list_all(&mut client(broker, json!({})), &prefix, "prefix=").is_empty());

    let target = format!("/api/v1/ephemeral/queues?prefix={}", full("a"));
    let page = client(broker, json!({"produce": ["*"]})).get(&target).expect(200);
    assert!(page["count"] == 2 && page["cellBytes"].as_u64() > Some(0), "{page}");
}

#[test]
fn routes_are_limited_to_the_scope() {
    let broker = broker();
    each_route_needs_its_action(&broker, &unique("routes"));
}

#[test]
fn frames_are_limited_to_the_scope() {
    each_frame_needs_its_action(&broker(), &unique("frames"));
}

#[test]
fn call_needs_only_produce_and_reply_only_consume() {
    let broker = broker();
    worker_replies_without_produce(&broker, &broker, &unique("service"));
}

#[test]
fn listing_is_limited_to_the_scope() {
    listing_has_only_permitted_names(&broker());
}

#[test]
fn scope_applies_through_another_broker() {
    let cluster = Cluster::start_with(with_auth(BrokerBuilder::any()));
    let [first, second] = cluster.brokers;
    let remote = || name_with_owners(2, 1, 2);
    each_route_needs_its_action(&first, &remote());
    each_frame_needs_its_action(&first, &remote());
    worker_replies_without_produce(&first, &second, &remote());
    listing_has_only_permitted_names(&first);
}

#[test]
fn renewed_token_must_permit_the_members() {
    let broker = broker();
    let [kept, dropped] = ["kept", "dropped"].map(unique);
    let renew = |actions: Value| {
        let token = authorization(json!({"ephemeral": actions})).replace("Bearer ", "");
        json!({"op": "renew", "token": token})
    };
    let mut session = Session::connect(unscoped(&broker), json!({}));
    let first = session.subscribe(&kept, json!({"credit": 1}));
    let narrower = renew(json!({"consume": [kept], "manage": ["*"]}));
    let assert_cannot_narrow = |session: &mut Session| {
        let result = session.expect_error(403, "scope_denied", narrower.clone());
        assert!(result["error"].as_str().unwrap().contains(&dropped), "{result}");
    };
    let second = session.subscribe(&dropped, json!({"credit": 1}));
    assert_cannot_narrow(&mut session);
    session.publish(&dropped, 1);
    assert_eq!(session.payloads(second, 1), [1]);
    session.unsubscribe(second);
    let worker = session.serve(&dropped, json!({}));
    assert_cannot_narrow(&mut session);
    let id = session.call(Frame::call(&dropped, 1));
    session.echo();
    assert_eq!(session.reply(id), 1);
    session.unserve(worker);

    session.expect(200, narrower);
    session.request(Frame::call(&dropped, 1)).expect_failure(403, "scope_denied");
    session.request(Frame::publish(&kept, 1)).expect_failure(403, "scope_denied");
    session.expect_error(403, "scope_denied", subscribe_frame(&dropped));
    session.expect(200, renew(json!({"consume": [kept], "produce": [kept]})));
    session.publish(&kept, 1);
    assert_eq!(session.payloads(first, 1), [1]);
}

#[test]
fn routes_without_a_name_need_all_names() {
    let broker = broker();
    let get = |target: &str, scope: &Value| {
        let token = authorization(scope.clone());
        broker.plain_client().with_header("authorization", &token).get(target)
    };
    for (target, action, classes) in [
        ("/api/v1/policies", "manage", &["ephemeral", "durable"][..]),
        ("/api/v1/system/metrics", "manage", &["ephemeral", "durable"]),
        ("/api/v1/system/ephemeral", "manage", &["ephemeral"]),
        ("/api/v1/system/maintenance", "manage", &["durable"]),
        ("/api/v1/system/kv-timers", "manage", &["durable", "kv"]),
        ("/api/v1/status/buffers", "produce", &["durable"]),
        ("/api/v1/analytics/system-metrics", "consume", &["ephemeral", "durable"]),
        ("/api/v1/cluster", "manage", &["ephemeral", "durable"]),
        ("/health", "manage", &[]),
    ] {
        let scope: Value = classes.iter().map(|class| (*class, json!({action: ["*"]}))).collect();
        assert_eq!(get(target, &scope).status, 200, "{target}");
        for class in classes {
            let mut narrower = scope.clone();
            narrower[class] = json!({action: ["a*"]});
            assert_denied(&get(target, &narrower), "*");
        }
    }
    let everything_else = json!({"ephemeral": all_but("manage", "a*")});
    assert_denied(&get("/api/v1/system/ephemeral", &everything_else), "*");
}

#[test]
fn scope_only_narrows_the_role_and_must_be_well_formed() {
    let broker = broker();
    let push = |role: &str, scope: Value| {
        let token = bearer_with(json!({"role": role, "queen_scope": scope}));
        broker.plain_client().with_header("authorization", &token).post(PUSH, &push_body("q"))
    };
    push("read-only", json!({"ephemeral": {"produce": ["*"]}})).assert_error(403, "forbidden");
    assert_denied(&push("admin", json!({"durable": {"produce": ["*"]}})), "q");
    for malformed in [json!(null), json!({"ephemeral": {"produce": "*"}})] {
        push("admin", malformed).assert_error(401, "unauthorized");
    }
}

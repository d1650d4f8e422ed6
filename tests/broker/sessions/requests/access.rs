//! Roles, scopes, tenants and grants apply to each request of a session.

use super::*;
use crate::sessions::access::{renew, token, with_auth};
use crate::sessions::end_users::user;
use crate::support::requests::generated;
use crate::support::session::SESSION_PATH;
use crate::support::shared;
use queen_auth::Access;

const TENANTS: [&str; 2] =
    ["00000000-0000-0000-0000-00000000000a", "00000000-0000-0000-0000-00000000000b"];

fn connect(broker: &Broker, claims: Value) -> Session {
    Session::connect(broker.plain_client(), json!({"token": token(claims)}))
}

#[test]
fn every_route_needs_its_role_and_none_administers() {
    let broker = with_auth().start();
    for role in [Access::Read, Access::Write, Access::ReadWrite, Access::Admin] {
        let mut session = connect(&broker, json!({"role": role.name()}));
        let mut allowed = 0;
        for sample in generated() {
            let response = session.fetch(Frame::request(sample.method, &sample.target));
            let is_http_only = response.status == 403 && response.text().contains("use HTTP");
            let has_role = sample.access.is_none_or(|needed| role.includes(needed));
            assert_eq!(response.status == 403, !has_role || is_http_only, "{role:?} {sample:?}");
            assert!(response.status == 403 || sample.access != Some(Access::Admin), "{sample:?}");
            allowed += usize::from(response.status != 403);
        }
        assert!(allowed > 5, "{role:?}");
    }
}

#[test]
fn end_user_reaches_no_route() {
    let broker = with_auth().set("JWT_SKIP_PATHS", PUSH).start();
    let mut session = user(&broker, "ada");
    for id in session.call_all(generated().map(|it| Frame::request(it.method, &it.target))) {
        session.response(id).assert_error(403, "forbidden");
    }
}

#[test]
fn session_without_a_token_reaches_only_open_paths() {
    let broker = with_auth().set("JWT_SKIP_PATHS", format!("{SESSION_PATH},{PUSH}")).start();
    let (mut session, queue) =
        (Session::connect(broker.plain_client(), json!({})), broker.queue("q"));
    session.fetch(push(&queue, 1)).expect(201);
    let refused = session.fetch(pop(&queue, ""));
    refused.assert_error(401, "unauthorized");
    assert!(refused.text().contains("JWT_SKIP_PATHS"));
}

#[test]
fn scope_is_that_of_the_current_token() {
    let broker = shared(with_auth());
    let [first, second] = ["first", "second"].map(|name| broker.queue(name));
    let claims = |queue: &Queue| json!({"queen_scope": {"ephemeral": {"produce": [queue.name]}}});
    let mut session = connect(&broker, claims(&first));
    for (allowed, denied) in [(&first, &second), (&second, &first)] {
        let large = "x".repeat(300_000);
        let frames = [push(allowed, 1), push(denied, 1), push(denied, large), pop(allowed, "")];
        let ids = session.call_all(frames);
        session.response(ids[0]).expect(201);
        ids[1..].iter().for_each(|&id| session.response(id).assert_error(403, "scope_denied"));
        session.expect(200, renew(&token(claims(denied))));
    }
}

#[test]
fn tenants_have_their_own_queues_and_quotas() {
    let database = Database::create();
    let broker = broker_on(&database).set("QUEEN_TENANCY_HEADER", "on").start();
    wait_until_connected(&broker);
    let grant = json!({"maxBytes": 100}).to_string();
    for path in TENANTS.map(|tenant| format!("/api/v1/system/grants/{tenant}")) {
        broker.plain_client().request("PUT", &path, Some(grant.as_bytes())).expect(200);
    }
    let [mut limited, mut other] =
        TENANTS.map(|tenant| Session::connect(broker.plain_client(), json!({"tenant": tenant})));
    let queue = broker.queue_named("shared-name");
    let ids = limited.call_all(vec![push(&queue, "x".repeat(38)); 3]);
    let statuses = Vec::from_iter(ids.into_iter().map(|id| limited.response(id).status));
    assert_eq!(statuses, [201, 201, 403]);
    assert_eq!(Message::all(&other.fetch(pop(&queue, ""))), []);
    assert_eq!(Message::all(&limited.fetch(pop(&queue, "batch=9"))).len(), 2);
}

#[test]
fn administrative_change_is_logged() {
    let broker = with_auth().start();
    let mut session = connect(&broker, json!({"sub": "ada"}));
    session.fetch(Frame::post("/api/v1/ephemeral/reset", &json!({"queue": "q"})));
    broker.wait_for_log("administrative change");
    let output = broker.output();
    let line = output.lines().find(|line| line.contains("administrative change")).unwrap();
    for part in ["ada", "127.0.0.1", "POST /api/v1/ephemeral/reset"] {
        assert!(line.contains(part), "{line}");
    }
}

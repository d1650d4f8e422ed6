//! Tokens, roles, tenants, grants, quotas, the pause switch and origin checks.

use std::fs;
use std::time::{SystemTime, UNIX_EPOCH};

use queen_auth::{Algorithm, sign_token};

use super::*;
use crate::catalog::fixtures::{broker_on, wait_until_connected};
use crate::server::jwks::{new_key, with_key_set};
use crate::support::data_dir::DataDir;
use crate::support::session::calls::BROADCAST;
use crate::support::token::{SECRET, bearer};
use crate::support::{Client, Database, shared, unique};

const OWN: &str = "00000000-0000-0000-0000-00000000000a";
const OTHER: &str = "00000000-0000-0000-0000-00000000000b";

pub(super) fn with_auth() -> BrokerBuilder {
    BrokerBuilder::any().set("JWT_ENABLED", "on").set("JWT_SECRET", SECRET).set("JWT_CLOCK_SKEW", 0)
}

pub(super) fn token(claims: Value) -> String {
    let claims = with(json!({"role": "read-write", "exp": u32::MAX}), claims);
    sign_token(Algorithm::HS256, SECRET.as_bytes(), &claims).unwrap()
}

fn connect(broker: &Broker, claims: Value) -> Session {
    Session::connect(broker.plain_client(), json!({"token": token(claims)}))
}

pub(super) fn renew(token: &str) -> Value {
    json!({"op": "renew", "token": token})
}

/// Asserts that `connect` fails with `status`, and that the frame after it is not executed.
#[track_caller]
pub(super) fn assert_rejected(client: Client, fields: Value, status: u16) {
    let mut session = Session::open(client);
    session.send(json!([with(connect_frame(), fields), {"op": "ping", "id": 2}]));
    assert_eq!(session.next("result")["status"], status);
    assert_eq!(session.try_take(|_| true), Err(End::Closed(1008)));
}

#[test]
fn each_operation_needs_its_role() {
    let broker = shared(with_auth());
    for (fields, status) in [
        (json!({}), 401),
        (json!({"token": "a.b.c"}), 401),
        (json!({"token": token(json!({"exp": 1}))}), 401),
        (json!({"token": token(json!({"role": "guest"}))}), 403),
    ] {
        assert_rejected(broker.plain_client(), fields, status);
    }
    let mut reader = connect(&broker, json!({"role": "read-only"}));
    for frame in [Frame::call("roles", 1), Frame::publish("roles", 1)] {
        reader.request(frame).expect_failure(403, "forbidden");
    }
    for frame in [subscribe_frame("roles"), serve_frame("roles")] {
        reader.expect_error(403, "forbidden", frame);
    }
    let client = broker.plain_client().with_header("authorization", &bearer("write-only", "ada"));
    let mut session = Session::connect(client, json!({}));
    session.publish("roles", 1);
    let call = session.call(Frame::call("roles", 1).with_flags(WAIT));
    session.expect_error(403, "forbidden", subscribe_frame("roles"));
    session.expect_error(403, "forbidden", serve_frame("roles"));
    for op in ["members", "watch"] {
        session.expect_error(403, "forbidden", json!({"op": op, "queue": "roles"}));
    }

    session.expect(200, renew(&token(json!({}))));
    session.expect_error(401, "unauthorized", renew("a.b.c"));
    session.expect_error(403, "forbidden", renew(&token(json!({"role": "guest"}))));

    // A member must not outlast the role that allowed it.
    let downgrade = renew(&token(json!({"role": "write-only"})));
    let subscriber = session.subscribe("roles", credit(1));
    session.expect_error(403, "forbidden", downgrade.clone());
    session.unsubscribe(subscriber);
    let worker = session.serve("roles", json!({}));
    session.expect_error(403, "forbidden", downgrade.clone());
    session.echo();
    assert_eq!(session.reply(call), 1);
    session.unserve(worker);
    session.expect(200, downgrade);
    session.publish("roles", 1);
    session.expect(200, renew(&token(json!({"role": "read-only"}))));
    session.request(Frame::publish("roles", 1)).expect_failure(403, "forbidden");
}

#[test]
fn members_and_messages_have_their_verified_subject() {
    let broker = shared(with_auth());
    let queue = &unique("subjects");
    let mut observer = connect(&broker, json!({}));
    let subscriber = observer.subscribe(queue, credit(9));
    let watcher = observer.watch(queue, 9);
    let mut ada = connect(&broker, json!({"sub": "ada"}));
    ada.subscribe(queue, json!({"label": {"subject": "bob"}}));
    ada.serve(queue, json!({}));
    ada.expect(400, with(subscribe_frame(queue), json!({"subject": "bob"})));
    for joined in observer.payloads(watcher, 2) {
        assert_eq!(joined["joined"]["subject"], "ada", "{joined}");
    }
    let page = observer.expect(200, json!({"op": "members", "queue": queue}));
    let members = page["members"].as_array().unwrap();
    let mut subjects = Vec::from_iter(members.iter().map(|member| member["subject"].as_str()));
    subjects.sort_unstable();
    assert_eq!(subjects, [None, Some("ada"), Some("ada")]);

    ada.publish(queue, 1);
    observer.publish(queue, 2);
    ada.expect(200, renew(&token(json!({"sub": "eve"}))));
    ada.publish(queue, 3);
    assert_eq!([(); 3].map(|()| observer.next_message(subscriber).name), ["ada", "", "eve"]);
}

#[test]
fn session_ends_when_its_token_expires_unless_it_is_renewed() {
    let broker = shared(with_auth());
    let expiry = SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_secs() + 5;
    let mut renewed = connect(&broker, json!({"exp": expiry}));
    renewed.expect(200, renew(&token(json!({}))));
    let mut expiring = connect(&broker, json!({"exp": expiry + 1}));
    expiring.expect(401, renew("a.b.c"));
    assert_eq!(expiring.end(), End::Closed(1008));
    assert!(SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_secs() >= expiry);
    renewed.ping();
}

#[test]
fn session_ends_when_its_key_is_removed() {
    let [(removed_key, removed), (kept_key, kept)] = ["removed", "kept"].map(new_key);
    let dir = DataDir::empty();
    let path = dir.root().join("keys.json");
    let publish = |keys: Value| fs::write(&path, json!({"keys": keys}).to_string()).unwrap();
    publish(json!([removed_key, kept_key]));
    let broker = with_key_set(path.display()).set("JWT_JWKS_REFRESH_S", 1).start();
    let [mut revoked, mut valid] =
        [removed, kept].map(|token| Session::connect(broker.client(), json!({"token": token})));
    publish(json!([kept_key]));
    assert_eq!(revoked.end(), End::Closed(1008));
    valid.ping();
}

#[test]
fn tenants_share_no_queues() {
    let broker = with_auth().set("QUEEN_TENANCY_HEADER", "on").start();
    let own_token = token(json!({"tenant": OWN}));
    let admin_token = token(json!({"role": "admin", "tenant": "*"}));
    for (fields, status) in [
        (json!({"token": own_token, "tenant": OTHER}), 403),
        (json!({"token": token(json!({})), "tenant": OWN}), 403),
        (json!({"token": admin_token, "tenant": "acme"}), 400),
        (json!({"token": admin_token}), 400),
    ] {
        assert_rejected(broker.plain_client(), fields, status);
    }
    let mut own = connect(&broker, json!({"tenant": OWN}));
    own.expect_error(403, "forbidden", renew(&token(json!({"tenant": OTHER}))));
    let subscription = own.subscribe("q", credit(9));
    own.serve("q", json!({"slots": 9}));
    own.serve("q", json!({"slots": 9, "broadcast": "b"}));
    for tenant in [OTHER, OWN] {
        let header = broker.plain_client().with_header("x-queen-tenant", tenant);
        for mut session in [
            Session::connect(header, json!({"token": admin_token})),
            Session::connect(
                broker.plain_client(),
                json!({"token": admin_token, "tenant": tenant}),
            ),
        ] {
            session.publish("q", tenant);
            let call = session.call(Frame::call("q", tenant));
            if tenant == OWN {
                own.echo();
                assert_eq!(session.reply(call), OWN);
            } else {
                let broadcast = Frame::call("q", tenant).with_flags(BROADCAST);
                session.request(broadcast).expect_failure(503, "no_responders");
            }
        }
    }
    assert_eq!(own.payloads(subscription, 2), [OWN; 2]);
    own.assert_idle();
}

#[test]
fn grants_and_quotas_apply_to_each_operation() {
    let database = Database::create();
    let broker = broker_on(&database).set("QUEEN_TENANCY_HEADER", "on").start();
    wait_until_connected(&broker);
    let path = format!("/api/v1/system/grants/{OWN}");
    let grant = |body: Value| {
        broker.plain_client().request("PUT", &path, Some(body.to_string().as_bytes())).expect(200)
    };
    grant(json!({"maxBytes": 100, "maxQueues": 1}));
    let mut session = Session::connect(broker.plain_client(), json!({"tenant": OWN}));
    let subscription = session.subscribe("q", credit(1));
    let worker = session.serve("q", json!({}));
    let running = session.call(Frame::call("q", 1));
    let held = session.next_call();
    let assert_all_fail = |session: &mut Session, payload: &str, code: &str| {
        for call in [Frame::call("q", payload), Frame::call("second", 1)] {
            session.request(call.with_flags(WAIT)).expect_failure(403, code);
        }
        for frame in [subscribe_frame("second"), serve_frame("second")] {
            session.expect_error(403, code, frame);
        }
    };
    assert_all_fail(&mut session, &"x".repeat(101), "ephemeral_quota_exceeded");
    // The quota counts stored bytes, and a publish stores none.
    session.publish("second", "x".repeat(101));

    grant(json!({"maxMessagesPerSecond": 1}));
    for frame in [Frame::publish("second", 1), Frame::call("q", 1).with_timeout_ms(1)] {
        let mut outcomes = (0..20).map(|_| session.request(frame.clone()));
        let limited = outcomes.find(|outcome| outcome.name == "rate_limited").unwrap();
        assert!(limited.expect_failure(429, "rate_limited")["retryAfter"].is_number());
    }

    broker.plain_client().delete(&path).expect(200);
    for member in [subscription, worker] {
        let ended = session.try_take(|frame| frame["member"] == member).unwrap();
        let fields = json!([ended["op"], ended["status"], ended["code"]]);
        assert_eq!(fields, json!(["ended", 403, "feature_gated"]));
    }
    assert_all_fail(&mut session, "x", "feature_gated");
    session.request(Frame::publish("q", 1)).expect_failure(403, "feature_gated");
    assert!(session.unsubscribe(subscription).is_empty());
    // A worker that has ended still answers its calls.
    session.unserve(worker);
    session.send_data([held.echo()]);
    assert_eq!(session.reply(running), 1);
}

#[test]
fn subscription_outlasts_a_pause() {
    each_driver(|builder| {
        let broker = builder.start();
        let enable = |enabled| {
            broker
                .plain_client()
                .post("/api/v1/system/ephemeral", &json!({"enabled": enabled}))
                .expect(200)
        };
        let mut session = broker.session();
        let waiting = session.subscribe("empty", credit(1));
        let without_credit = session.subscribe("q", credit(0));
        session.publish("q", 1);
        enable(false);
        let rejected = session.request(Frame::publish("q", 2));
        assert_eq!(rejected.expect_failure(503, "ephemeral_disabled")["retryAfter"], 1);
        session.assert_idle();
        enable(true);
        session.add_credit(without_credit, 1);
        session.publish("empty", 3);
        assert_eq!([session.payloads(without_credit, 1), session.payloads(waiting, 1)], [[1], [3]]);
        session.assert_idle();
    });
}

#[test]
fn other_sites_cannot_open_a_session() {
    let broker = BrokerBuilder::any().set("QUEEN_CORS_ORIGINS", "https://app.example").start();
    let open = |origin: &str| {
        Session::try_open(broker.plain_client().with_header("origin", origin)).unwrap()
    };
    for origin in ["https://evil.example", "null", "http://127.0.0.1:1"] {
        open(origin).unwrap_err().assert_error(403, "origin_not_allowed");
    }
    for origin in ["https://app.example", &broker.url()] {
        open(origin).unwrap().expect(200, connect_frame());
    }
}

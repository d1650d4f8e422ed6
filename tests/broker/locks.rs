//! Locks, semaphores and their guards.

use std::fs;

use crate::durable::fixture::wait_until_disconnected;
use crate::support::data_dir::copy;
use crate::tenant::*;

/// A `renew` or `release` of the permit that an earlier result granted.
fn permit_op(op: &str, permit: &Value) -> Value {
    json!({"op": op, "name": "job", "token": permit["token"], "slot": permit["slot"], "ttlSeconds": 3600})
}

fn guarded_write(tenant: &Tenant, permit: &Value) -> Value {
    tenant
        .post("transaction", transaction(json!({"kv": [permit["guard"], incr("writes", 1)]})))
        .expect(200)
}

#[test]
fn lock_has_one_holder() {
    let tenant = Tenant::new();
    let inspect = |expected| tenant.run("locks", json!({"op": "get", "name": "job"}), expected);
    let first = tenant.run("locks", acquire("ada"), json!({"index": 0, "op": "acquire", "name": "job", "acquired": true, "slot": 0, "already": OMITTED}));
    let row = tenant.get("kv/queen-locks/job%230");
    assert_fields(&row, json!({"version": first["token"], "value": {"owner": "ada"}}));
    let holders = json!([{"slot": 0, "owner": "ada"}]);
    tenant.run(
        "locks",
        acquire("bob"),
        json!({"acquired": false, "reason": "held", "holders": holders}),
    );
    tenant.run(
        "locks",
        acquire("ada"),
        json!({"acquired": true, "already": true, "token": first["token"]}),
    );
    let held = inspect(json!({"held": true, "holders": [{"expiresAt": row["expiresAt"]}]}));
    assert_eq!(guarded_write(&tenant, &first)["success"], true);

    let renew_as = |owner| with(permit_op("renew", &first), json!({"owner": owner}));
    let second = tenant.run("locks", renew_as(OMITTED), json!({"renewed": true}));
    assert_fields(
        &guarded_write(&tenant, &first),
        json!({"success": false, "kvReason": "version", "value": {"owner": "ada"}}),
    );
    // Only the owner can renew with a stale token.
    for owner in ["bob", OMITTED] {
        tenant.run(
            "locks",
            renew_as(owner),
            json!({"renewed": false, "reason": "lost", "holders": holders}),
        );
    }
    let third = tenant.run("locks", renew_as("ada"), json!({"renewed": true}));
    assert!(third["token"].as_u64() > second["token"].as_u64());
    inspect(json!({"holders": [{"token": third["token"], "since": held["holders"][0]["since"]}]}));
    tenant.run(
        "locks",
        permit_op("release", &second),
        json!({"released": false, "reason": "lost"}),
    );
    tenant.run("locks", permit_op("release", &third), json!({"released": true}));
    inspect(json!({"held": false, "holders": []}));
}

#[test]
fn expired_holder_is_fenced() {
    let tenant = Tenant::new();
    let old = tenant.run(
        "locks",
        with(acquire("ada"), json!({"ttlSeconds": 1})),
        json!({"acquired": true}),
    );
    wait_for_expiry();
    assert_eq!(guarded_write(&tenant, &old)["kvReason"], "absent");
    tenant.run("locks", permit_op("renew", &old), json!({"renewed": false}));
    let new = tenant.run("locks", acquire("bob"), json!({"acquired": true}));
    assert!(new["token"].as_u64() > old["token"].as_u64());
    assert_eq!(guarded_write(&tenant, &old)["kvReason"], "version");
    assert_eq!(guarded_write(&tenant, &new)["results"][1]["value"], 1);
}

#[test]
fn semaphore_respects_its_limit() {
    let tenant = Tenant::new();
    let acquire = |owner| with(acquire(owner), json!({"limit": 3}));
    // Anonymous callers must not be mistaken for one owner.
    let mut permits = concurrently(12, |_| tenant.run("locks", acquire(OMITTED), json!({})));
    permits.retain(|permit| permit["acquired"] == true);
    permits.sort_by_key(|permit| permit["slot"].as_u64());
    assert_eq!(column(&json!(permits), "slot"), [0, 1, 2]);
    tenant.run("locks", permit_op("release", &permits[1]), json!({"released": true}));
    tenant.run("locks", acquire("ada"), json!({"acquired": true, "slot": 1}));
    tenant.run("locks", permit_op("release", &permits[0]), json!({"released": true}));
    tenant.run("locks", acquire("ada"), json!({"already": true, "slot": 1}));
    tenant.run(
        "locks",
        json!({"op": "get", "name": "job"}),
        json!({"holders": [{"slot": 1}, {"slot": 2}]}),
    );
}

#[test]
fn invalid_operation_rejects_batch() {
    let tenant = Tenant::new();
    let named = |name: &str| with(acquire("ada"), json!({"name": name}));
    for (fields, reason) in [
        (json!({"op": "steal"}), "locks_unknown_op"),
        (json!({"name": "a#0"}), "locks_bad_name"),
        (json!({"name": "a".repeat(257)}), "locks_bad_name"),
        (json!({"name": "job"}), "locks_duplicate_in_call"),
        (json!({"owner": "a\n"}), "locks_bad_owner"),
        (json!({"ttlSeconds": OMITTED}), "locks_ttl_required"),
        (json!({"ttlSeconds": 0}), "locks_bad_ttl"),
        (json!({"limit": 0}), "locks_bad_limit"),
        (json!({"limit": 1025}), "locks_bad_limit"),
        (json!({"op": "renew"}), "locks_token_required"),
        (json!({"op": "release", "token": 0}), "locks_bad_token"),
        (json!({"op": "release", "token": 1, "slot": 1024}), "locks_bad_slot"),
        (json!({"tenant": "t"}), "locks_tenant_not_an_input"),
    ] {
        let response = tenant.post("locks", json!([acquire("ada"), with(named("other"), fields)]));
        assert_fields(
            &response.expect(400),
            json!({"error": "locks_bad_request", "reason": reason}),
        );
    }
    for (body, reason) in [
        (json!(1), "locks_bad_body"),
        (numbered(65, named), "locks_too_many_ops"),
        (numbered(5, |name| with(named(name), json!({"limit": 1024}))), "locks_too_many_keys"),
    ] {
        assert_eq!(tenant.post("locks", body).expect(400)["reason"], reason);
    }
    tenant.run("locks", acquire("bob"), json!({"acquired": true}));
}

#[test]
fn oversized_get_is_rejected_and_changes_nothing() {
    let tenant = Tenant::new();
    for first in (0..4_250).step_by(250) {
        let permits = (first..first + 250).map(|number| {
            let key = format!("{}#{}", number / 1_000, number % 1_000);
            json!({"op": "put", "ns": "queen-locks", "key": key, "value": string_of(1_000), "forever": true})
        });
        tenant.batch("kv", permits.collect());
    }
    let batch = |locks: u32, owner| {
        let gets = (0..locks).map(|name| json!({"op": "get", "name": name.to_string()}));
        Value::from_iter(gets.chain([acquire(owner)]))
    };
    assert_eq!(tenant.post("locks", batch(5, "ada")).expect(400)["code"], "locks_bad_request");
    let results = tenant.batch("locks", batch(4, "bob"));
    assert_eq!(results[3]["holders"][999]["slot"], 999);
    assert_eq!(results[4]["acquired"], true);
}

#[test]
fn tokens_and_versions_increase_when_the_database_returns_to_a_snapshot() {
    let fixture = start_on(Server::start().database(), &[("QUEEN_LOG_GROUPS", "2")]);
    let (server, tenant) = (fixture.database.server(), Tenant::on(&fixture.broker));
    let (cluster, snapshot) = (server.data_dir().cluster(), server.data_dir().root().join("copy"));
    let while_stopped = |action: &dyn Fn()| {
        server.stop();
        wait_until_disconnected(&fixture.broker);
        action();
        server.restart();
        eventually_within(WAIT_TIMEOUT, "a term has begun", || {
            tenant.request("GET", "kv/n/k", "").status == 200
        });
    };
    let take_lock_and_write = |owner: &str| {
        let permit = tenant.run("locks", acquire(owner), json!({"acquired": true}));
        (permit, tenant.write(put("k", owner)))
    };
    tenant.write(put("k", "before"));
    while_stopped(&|| copy(&cluster, &snapshot));
    let (mut lost_permit, mut lost_version) = take_lock_and_write("ada");
    for owner in ["bob", "cy"] {
        while_stopped(&|| {
            fs::remove_dir_all(&cluster).unwrap();
            copy(&snapshot, &cluster);
        });
        let (permit, version) = take_lock_and_write(owner);
        let token = permit["token"].as_u64().unwrap();
        assert!(lost_version < token && token < version, "{lost_version}, {token}, {version}");
        assert!(version < 1 << 53, "{version} is not a safe integer in JavaScript");
        assert_eq!(guarded_write(&tenant, &lost_permit)["success"], false);
        let stale = with(put("k", "stale"), json!({"expect": lost_version}));
        tenant.run("kv", stale, json!({"applied": false}));
        (lost_permit, lost_version) = (permit, version);
    }
}

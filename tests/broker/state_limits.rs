//! Quotas, rate limits, pause switches, access control and hostile input.

use crate::support::token::{SECRET, bearer};
use crate::tenant::*;

#[test]
fn tenants_are_isolated() {
    let (first, second) = (Tenant::new(), Tenant::new());
    for tenant in [&first, &second] {
        tenant.run("kv", get_prefix("k"), json!({"rows": []}));
        assert_eq!(tenant.get("timers/q")["rows"], json!([]));
        assert_eq!(tenant.peek("k")["found"], false);
        assert_eq!(tenant.delete("timers/q/k")["status"], "absent");
        tenant.write(once("k"));
        tenant.run("locks", acquire(&tenant.id), json!({"acquired": true}));
        tenant.run("timers", schedule("k", HOUR_MS), json!({"status": "scheduled"}));
    }
    concurrently(2, |index| {
        let tenant = [&first, &second][index];
        tenant.batch("timers", json!([with(schedule("k", 50), payload(index.to_string()))]));
        assert_eq!(column(&tenant.pop("q", "wait=true"), "data"), [index]);
    });
}

#[test]
fn quotas_reject_only_growth() {
    let quotas = |rows| {
        [
            ("QUEEN_KV_MAX_ROWS", rows),
            ("QUEEN_TIMERS_MAX_ROWS", rows),
            ("QUEEN_KV_MAX_BYTES", "1000"),
        ]
    };
    let mut fixture = start(&quotas("2"));
    let mut tenant = Tenant::on(&fixture.broker);
    let timer = |key| schedule(key, HOUR_MS);
    tenant.batch("kv", json!([put("a", 1), put("b", 1)]));
    tenant.batch("timers", json!([timer("a"), timer("b")]));
    let assert_full = |tenant: &Tenant| {
        for (path, body, error) in [
            ("kv", json!([put("c", 1)]), "kv_quota_exceeded"),
            ("kv", json!([put("a", string_of(1000))]), "kv_quota_exceeded"),
            ("locks", json!([acquire("ada")]), "kv_quota_exceeded"),
            ("timers", json!([cancel("a"), timer("c"), timer("d")]), "timers_quota_exceeded"),
        ] {
            assert_eq!(tenant.post(path, body).expect(403)["error"], error);
        }
        let body = json!({"operations": [push_op("q", "x")], "kv": [put("c", 1)]});
        let error = tenant.post("transaction", body).expect(403);
        assert_fields(
            &error,
            json!({"success": false, "reason": "kv_quota_exceeded", "results": []}),
        );
        assert!(error["error"].to_string().contains("rolled back"), "{error}");
        assert_eq!(tenant.pop("q", ""), json!([]));
        tenant.write(put("a", 2));
        tenant.run("timers", timer("a"), json!({"status": "rescheduled"}));
        assert_fields(&tenant.get("resources/queues"), json!({"kvRows": 2, "timerRows": 2}));
    };
    assert_full(&tenant);
    Tenant::on(&fixture.broker).write(put("c", 1));
    tenant.restart(&mut fixture, &quotas("1"));
    assert_full(&tenant);
    for path in ["kv/n/a", "kv/n/b", "timers/q/a"] {
        tenant.delete(path);
    }
    tenant.batch("timers", json!([schedule("b", 1)]));
    tenant.wait_until_fired();
    assert_fields(
        &tenant.get("resources/queues"),
        json!({"kvRows": 0, "kvBytes": 0, "timerRows": 0, "timerBytes": 0}),
    );
    tenant.write(put("c", 1));
}

#[test]
fn timer_quota_counts_only_timers_that_stay() {
    let fixture = start(&[("QUEEN_TIMERS_MAX_ROWS", "1")]);
    let tenant = Tenant::on(&fixture.broker);
    tenant.configure(json!({"maxSize": 1}));
    tenant.batch("timers", json!([schedule("a", HOUR_MS)]));
    tenant.batch("timers", json!([schedule("b", HOUR_MS), cancel("a")]));
    tenant.batch("timers", json!([schedule("fires", 0)]));
    // The queue is now full, so this timer would be stored for a retry.
    tenant.post("timers", json!([schedule("c", 0)])).expect(403);
    assert_eq!(tenant.consume(), ["fires"]);
}

#[test]
fn reads_report_an_outage_with_their_own_codes() {
    let fixture = start_on(Server::start().database(), &[]);
    let tenant = Tenant::on(&fixture.broker);
    fixture.database.server().stop();
    for (method, path, body, error) in [
        ("GET", "timers/q/k", "", "timers_unavailable"),
        ("GET", "timers/q", "", "timers_unavailable"),
        ("POST", "resources/kv/list", r#"{"namespace":"n"}"#, "kv_unavailable"),
    ] {
        assert_eq!(tenant.request(method, path, body).expect(503)["error"], error);
    }
}

#[test]
fn rates_are_limited_per_tenant() {
    let fixture = start(&[("QUEEN_KV_READ_RATE", "1"), ("QUEEN_KV_WRITE_RATE", "1")]);
    for (path, body) in [
        ("kv", numbered(10, get)),
        ("kv", json!([put("k", 1)])),
        ("locks", json!([acquire("ada")])),
        ("timers", numbered(10, |key| schedule(key, HOUR_MS))),
        ("transaction", transaction(json!({"kv": [put("k", 1)]}))),
    ] {
        let tenant = Tenant::on(&fixture.broker);
        for _ in 0..2 {
            tenant.post(path, &body).expect(200);
        }
        let rejected = (0..50)
            .map(|_| tenant.post(path, &body))
            .find(|response| response.status != 200)
            .expect(path);
        assert_eq!(rejected.expect(429)["code"], "rate_limited");
        assert!(rejected.header("retry-after").is_some());
        tenant.delete("timers/q/k00000");
        tenant.peek("k00000");
    }
}

#[test]
fn switches_pause_each_feature() {
    let fixture = start(&[]);
    let tenant = Tenant::on(&fixture.broker);
    let set = |name: &str, enabled: bool| {
        tenant.post("system/kv-timers", json!({name: enabled})).expect(200);
        let all =
            json!({"kvEnabled": true, "timersScheduleEnabled": true, "timersFireEnabled": true});
        assert_fields(&tenant.get("system/kv-timers"), with(all, json!({name: enabled})));
    };
    for (switch, path, operation, error) in [
        ("kvEnabled", "kv", put("k", 1), "kv_disabled"),
        ("kvEnabled", "locks", acquire("ada"), "kv_disabled"),
        ("timersScheduleEnabled", "timers", schedule("k", HOUR_MS), "timers_disabled"),
    ] {
        tenant.batch("timers", json!([schedule("k", HOUR_MS)]));
        set(switch, false);
        let response = tenant.post(path, json!([operation]));
        assert_eq!(response.expect(503)["error"], error);
        assert_eq!(response.header("retry-after"), Some("1"));
        if path != "locks" {
            let response = tenant.post("transaction", transaction(json!({path: [operation]})));
            assert_eq!((response.status, response.header("retry-after")), (403, None));
        }
        assert_eq!(tenant.peek("k")["found"], true);
        assert_eq!(tenant.delete("timers/q/k")["status"], "cancelled");
        set(switch, true);
    }
    tenant.configure(json!({"dedupWindowSeconds": 0}));
    for (path, field, paused) in
        [("system/kv-timers", "timersFireEnabled", false), ("system/maintenance", "enabled", true)]
    {
        tenant.post(path, json!({field: paused})).expect(200);
        tenant.batch("timers", json!([schedule("b", 1), schedule("a", 0)]));
        assert_eq!(tenant.pop("q", "wait=true&timeout=300"), json!([]));
        tenant.post(path, json!({field: !paused})).expect(200);
        tenant.wait_until_fired();
        assert_eq!(tenant.consume(), ["a", "b"]);
    }
}

const JWT_BEHIND_PROXY: &[(&str, &str)] =
    &[("JWT_ENABLED", "on"), ("JWT_SECRET", SECRET), ("JWT_TRUST_TENANT_HEADER", "on")];

#[test]
fn roles_are_enforced() {
    let fixture = start(JWT_BEHIND_PROXY);
    let mut tenant = Tenant::on(&fixture.broker);
    let timer = schedule("k", 1);
    let with_timer = |fields| with(transaction(json!({"timers": [timer]})), fields);
    for (method, path, body, minimum) in [
        ("GET", "kv/n/k", json!(null), "read-only"),
        ("POST", "kv", json!([get("k"), get_prefix("k")]), "read-only"),
        ("POST", "kv", json!([get("k"), put("k", 1)]), "read-write"),
        ("PUT", "kv/n/k", json!({"value": 1, "forever": true}), "read-write"),
        ("DELETE", "kv/n/k", json!(null), "read-write"),
        ("POST", "locks", json!([acquire("ada")]), "read-write"),
        ("GET", "timers/q", json!(null), "read-only"),
        ("GET", "timers/q/k", json!(null), "read-only"),
        ("POST", "timers", json!([timer]), "write-only"),
        ("POST", "timers", json!([timer, cancel("j")]), "read-write"),
        ("DELETE", "timers/q/j", json!(null), "read-write"),
        (
            "POST",
            "transaction",
            with_timer(json!({"operations": [push_op("other", "")]})),
            "write-only",
        ),
        ("POST", "transaction", with_timer(json!({"kv": [get("k")]})), "read-write"),
        ("POST", "transaction", transaction(json!({"timers": [timer, cancel("j")]})), "read-write"),
        ("POST", "system/kv-timers", json!({"kvEnabled": true}), "admin"),
    ] {
        for role in ["read-only", "write-only", "read-write", "admin"] {
            tenant.token = Some(bearer(role, "ada"));
            let allowed =
                role == minimum || role == "admin" || (role == "read-write" && minimum != "admin");
            assert_eq!(
                tenant.request(method, path, &body).status,
                if allowed { 200 } else { 403 },
                "{role}: {method} {path} {body}"
            );
        }
    }
    assert_fields(&tenant.pop("q", "wait=true"), json!([{"producerSub": "ada"}]));
}

fn extreme_values() -> Vec<String> {
    // Random text, so that PostgreSQL cannot compress it to fit an index entry.
    let long = json!((0..200).map(|_| Uuid::new_v4().to_string()).collect::<String>()).to_string();
    let nested = "[".repeat(20_000) + &"]".repeat(20_000);
    [
        "null",
        "{}",
        "-1",
        "1e999",
        "-1e300",
        "1e-999",
        "1e-9223372036854775808",
        "9223372036854775807",
        "-9223372036854775808",
        "9000000000000",
        r#""\u0000""#,
        r#"["\u0000"]"#,
        r#""\ud800""#,
        r#""\ud7ff""#,
        r#"{"owner":"ada","since":"9999-12-30T22:00:00.999999Z"}"#,
        r#"{"owner":"ada","since":"-009999-01-03T00:00:00Z"}"#,
        &long,
        &nested,
    ]
    .map(String::from)
    .into()
}

/// Checks that the response is valid JSON and not a server error.
#[track_caller]
fn assert_handled(tenant: &Tenant, method: &str, path: &str, body: &str) {
    let response = tenant.request(method, path, body);
    let text = response.text();
    assert!(response.status < 500, "{method} {path:.100} {body:.300}: {text}");
    assert!(serde_json::from_str::<serde::de::IgnoredAny>(&text).is_ok(), "{text:.300}");
}

#[test]
fn extreme_fields_are_handled() {
    let tenant = Tenant::new();
    for (path, operation, fields) in [
        ("kv", put("k", 1), "op ns key value ttlSeconds expect"),
        ("kv", incr("k1", 1), "delta min max"),
        ("kv", get_prefix("k"), "prefix after limit"),
        ("kv", json!({"op": "getMany", "ns": "n"}), "keys"),
        ("timers", schedule("k", 1), "queue timerKey partition delayMs txn payload"),
        ("timers", cancel("j"), "queue timerKey txn"),
        ("locks", acquire("ada"), "ttlSeconds name owner limit"),
        (
            "locks",
            with(acquire("ada"), json!({"op": "renew", "token": 1})),
            "ttlSeconds token slot",
        ),
    ] {
        for field in fields.split(' ') {
            let template = json!([with(operation.clone(), json!({field: "?"}))]).to_string();
            for value in &extreme_values() {
                assert_handled(&tenant, "POST", path, &template.replace("\"?\"", value));
                assert_handled(&tenant, "GET", "kv/n/k", "");
            }
        }
    }
    tenant.wait_until_fired();
}

#[test]
fn extreme_stored_values_are_handled() {
    let tenant = Tenant::new();
    // Clients can store anything in the keys that locks and counters use.
    for value in &extreme_values() {
        for path in ["kv/n/k", "kv/queen-locks/job%230", "kv/queen-locks/job%23x"] {
            assert_handled(&tenant, "PUT", path, &format!(r#"{{"value":{value},"forever":true}}"#));
        }
        assert_handled(&tenant, "POST", "kv", &json!([incr("k", 1)]).to_string());
        for op in ["get", "acquire", "renew"] {
            assert_handled(
                &tenant,
                "POST",
                "locks",
                &json!([with(acquire("ada"), json!({"op": op, "token": 1}))]).to_string(),
            );
        }
    }
}

#[test]
fn invalid_paths_are_handled() {
    let tenant = Tenant::new();
    for prefix in [
        "kv/n/",
        "timers/",
        "timers/q/",
        "timers/q?after=",
        "timers/q?prefix=",
        "timers/q?mode=count&prefix=",
    ] {
        for suffix in ["", "%00", "%ff", "//", &"k".repeat(7_000)] {
            for method in ["GET", "DELETE"] {
                assert_handled(&tenant, method, &format!("{prefix}{suffix}"), "");
            }
        }
    }
}

//! KV operations, expiry, paging and validation.

use crate::tenant::*;

#[test]
fn values_round_trip() {
    let tenant = Tenant::new();
    tenant.run(
        "kv",
        get("k"),
        json!({"index": 0, "op": "get", "key": "k", "found": false, "value": OMITTED}),
    );
    let large = string_of(65_536).to_string();
    for text in ["null", r#""a\u0000b""#, r#"{"b":1,"a":1.0}"#, &large] {
        tenant
            .request("PUT", "kv/n/k", format!(r#"{{"value":{text},"forever":true}}"#))
            .expect(200);
        for response in
            [tenant.request("GET", "kv/n/k", ""), tenant.post("kv", json!([get_prefix("k")]))]
        {
            assert!(response.text().contains(&format!(r#""value":{text}"#)), "{text:.40}");
        }
        assert_fields(&tenant.read("k"), json!({"found": true, "expiresAt": null}));
    }
    assert_eq!(tenant.batch("kv", json!([])), json!([]));
}

#[test]
fn path_routes_match_batches() {
    let tenant = Tenant::new();
    let version = tenant.write(put("a/b+%41/é", 1));
    for path in ["kv/n/a/b+%2541/%C3%A9", "kv/n/a%2Fb%2B%2541%2F%C3%A9"] {
        let response = tenant.request("GET", path, "");
        assert_fields(&response.expect(200), json!({"value": 1, "version": version}));
        assert_eq!(response.header("etag"), Some(&*format!("\"{version}\"")));
    }
    for body in ["", "null", "{}"] {
        tenant.write(put("k", 1));
        let conditional =
            tenant.request("DELETE", "kv/n/k", json!({"expect": version, "required": true}));
        assert_fields(&conditional.expect(200), json!({"ok": false, "kvReason": "version"}));
        assert_fields(
            &tenant.request("DELETE", "kv/n/k", body).expect(200),
            json!({"applied": true, "value": 1}),
        );
    }
    for (method, path, body, reason) in [
        ("GET", "kv/n/k?x=1", "", "kv_no_query_string"),
        ("GET", "kv/Orders/k", "", "kv_bad_namespace"),
        ("PUT", "kv/n/k", r#"{"key":"j","value":1,"forever":true}"#, "kv_field_in_path"),
        ("DELETE", "kv/n/k", r#"{"namespace":"m"}"#, "kv_field_in_path"),
        ("POST", "kv", "{", "kv_bad_body"),
    ] {
        assert_eq!(tenant.request(method, path, body).expect(400)["reason"], reason);
    }
}

#[test]
fn expect_makes_operations_conditional() {
    let tenant = Tenant::new();
    for op in ["put", "delete", "check"] {
        let expecting = |version: u64| match op {
            "put" => with(put(op, "new"), json!({"expect": version})),
            _ => kv_op(op, op, json!({"expect": version})),
        };
        let stale = tenant.write(put(op, "first"));
        tenant.delete(&format!("kv/n/{op}"));
        tenant.run(
            "kv",
            expecting(stale),
            json!({"applied": false, "reason": "absent", "version": 0}),
        );
        tenant.write(expecting(0));
        assert_eq!(tenant.read(op)["found"], op == "put");

        let current = tenant.write(put(op, "old"));
        assert!(stale < current && current < 1 << 53);
        for (version, reason) in [(0, "exists"), (stale, "version")] {
            tenant.run(
                "kv",
                expecting(version),
                json!({"applied": false, "reason": reason, "value": "old", "version": current}),
            );
        }
        let expected = match op {
            "put" => json!({"applied": true, "value": "new"}),
            "delete" => json!({"applied": true, "value": "old", "version": current}),
            _ => json!({"applied": true, "value": OMITTED, "version": current}),
        };
        tenant.run("kv", expecting(current), expected);
        tenant.run("kv", expecting(current), json!({"applied": op == "check"}));
    }
}

#[test]
fn concurrent_writes_are_serialized() {
    let tenant = Tenant::new();
    let results = concurrently(8, |caller| {
        tenant.write(incr("count", 1));
        tenant.run(
            "kv",
            with(put("k", caller), json!({"op": "putIfAbsent", "expect": 0})),
            json!({"op": "putIfAbsent"}),
        )
    });
    assert_eq!(results.iter().filter(|result| result["applied"] == true).count(), 1);
    let row = tenant.read("k");
    for result in &results {
        assert_fields(result, json!({"value": row["value"], "version": row["version"]}));
    }
    assert_eq!(tenant.read("count")["value"], 8);
}

#[test]
fn expired_keys_are_absent() {
    let tenant = Tenant::new();
    let versions = ["k1", "k2", "k3", "k4", "k5", "kept"]
        .map(|key| tenant.write(with(put(key, json!({})), json!({"ttlSeconds": 1}))));
    tenant.write(put("kept", 1));
    wait_for_expiry();
    tenant.run(
        "kv",
        with(get_prefix("k"), json!({"limit": 1})),
        json!({"rows": [{"key": "kept"}], "truncated": false}),
    );
    let absent = json!({"applied": false, "reason": "absent", "value": null, "version": 0});
    assert!(tenant.write(once("k1")) > versions[0]);
    tenant.run("kv", with(put("k2", 1), json!({"expect": versions[1]})), absent.clone());
    assert_fields(&tenant.delete("kv/n/k3"), absent);
    tenant.run("kv", incr("k4", 1), json!({"applied": true, "value": 1}));
    eventually_within(WAIT_TIMEOUT, "expired rows are deleted", || {
        tenant.get("resources/queues")["kvRows"] == 3
    });
    assert_eq!(
        column(&tenant.batch("kv", json!([get_prefix("k")]))[0]["rows"], "key"),
        ["k1", "k4", "kept"]
    );
}

#[test]
fn put_replaces_expiry_and_incr_keeps_it() {
    let tenant = Tenant::new();
    tenant.write(put("k", 1));
    tenant.write(with(put("k", 1), json!({"ttlSeconds": 60.0})));
    let row = tenant.read("k");
    assert_eq!(time(&row["expiresAt"]), time(&row["updatedAt"]) + Duration::from_secs(60));
    tenant.write(incr("k", 1));
    assert_fields(&tenant.read("k"), json!({"value": 2, "expiresAt": row["expiresAt"]}));
}

#[test]
fn counters_are_exact_and_bounded() {
    let tenant = Tenant::new();
    let limit = |value: u32, version: u64| json!({"applied": false, "reason": "limit", "value": value, "version": version});
    tenant.run("kv", with(incr("k", 10), json!({"max": 5})), limit(0, 0));
    assert_eq!(tenant.read("k")["found"], false);
    let version = tenant.write(with(incr("k", 3), json!({"max": 3})));
    tenant.run("kv", with(incr("k", 1), json!({"max": 3})), limit(3, version));
    tenant.run("kv", with(incr("k", -4), json!({"min": 0})), limit(3, version));
    tenant.write(with(incr("wide", 1), json!({"min": f64::MIN, "max": 1e30})));
    tenant.run("kv", with(incr("low", 1), json!({"min": 1e30})), limit(0, 0));
    for (delta, sum) in [
        (0.1, json!(0.1)),
        (0.1, json!(0.2)),
        (0.1, json!(0.3)),
        (0.7, json!(1)),
        (-1.0, json!(0)),
        (1e-7, json!(1e-7)),
    ] {
        tenant.run("kv", incr("fraction", delta), json!({"value": sum}));
    }
    for value in [json!({"a": 1}), json!("1"), json!(null)] {
        let version = tenant.write(put("k", value.clone()));
        tenant.run(
            "kv",
            incr("k", 1),
            json!({"applied": false, "reason": "type", "value": value, "version": version}),
        );
    }
    // A sum that would overflow or be rounded is rejected.
    for (value, delta) in [(7e28, 7e28), (1e27, 1e-9), (1e300, 1.0)] {
        tenant.write(put("k", value));
        tenant.run("kv", incr("k", delta), json!({"applied": false, "reason": "limit"}));
    }
}

#[test]
fn batch_reads_see_batch_writes() {
    let tenant = Tenant::new();
    tenant.batch("kv", json!([put("k1", 1), put("k2", 1), put("k4", 1), put("k5", 1)]));
    let many = json!({"op": "getMany", "ns": "n", "keys": ["z", "k3", "k2", "k1", "k2"]});
    let page = with(get_prefix("k"), json!({"limit": 3}));
    let operations = json!([
        page,
        many,
        get("k2"),
        put("k2", 2),
        get("k2"),
        put("k3", 3),
        kv_op("delete", "k1", json!({}))
    ]);
    assert_fields(
        &tenant.batch("kv", operations),
        json!([
            {"rows": [{"value": 2}, {"value": 3}, {"key": "k4"}], "nextAfter": "k4"},
            {"rows": [{"value": 2}, {"value": 2}, {"value": 3}], "missing": ["z", "k1"]},
            {"value": 1}, {"applied": true}, {"value": 2}, {"index": 5}, {"applied": true},
        ]),
    );
    let check = kv_op("check", "new", json!({"expect": 0}));
    assert_eq!(
        column(&tenant.batch("kv", json!([check, put("new", 1), check])), "applied"),
        [true, true, false]
    );
}

#[test]
fn failed_required_operation_aborts_batch() {
    let tenant = Tenant::new();
    let version = tenant.write(put("b", string_of(5_000)));
    tenant.batch("kv", json!([put("a", 1), put("c", 1)]));
    // Of three failures, the first in the request is reported, whatever the order of their keys.
    let response =
        tenant.post("kv", json!([put("z", 1), once("b"), once("c"), once("a"), put("0", 1)]));
    assert_fields(
        &response.expect(200),
        json!({
            "ok": false, "reason": "kv_precondition", "failedIndex": 1, "kvReason": "exists",
            "version": version, "value": string_of(5_000),
        }),
    );
    assert!(!column(&response.json()["results"], "applied").contains(&json!(true)));
    assert_eq!(column(&tenant.batch("kv", json!([get("0"), get("z")])), "found"), [false, false]);
}

#[test]
fn prefix_reads_page_in_byte_order() {
    let tenant = Tenant::new();
    let keys = ["a%1", "aZ", "a\\", "ab1", "a\u{10ffff}z"];
    tenant.batch("kv", keys.iter().chain(&["b"]).map(|key| put(key, 1)).collect());
    for (fields, range, next) in [
        (json!({"limit": 5, "after": ""}), 0..5, None),
        (json!({"limit": 5000, "after": "A"}), 0..5, None),
        (json!({"limit": 0}), 0..1, Some("a%1")),
        (json!({"limit": -1}), 0..1, Some("a%1")),
        (json!({"limit": 2, "after": "aZ"}), 2..4, Some("ab1")),
        (json!({"after": "c"}), 0..0, None),
        (json!({"prefix": "a%"}), 0..1, None),
        (json!({"prefix": "a_"}), 0..0, None),
        (json!({"prefix": "a\\"}), 2..3, None),
        (json!({"prefix": "a\u{10ffff}"}), 4..5, None),
        (json!({"ns": "other"}), 0..0, None),
    ] {
        let page = tenant.run(
            "kv",
            with(get_prefix("a"), fields),
            json!({"truncated": next.is_some(), "nextAfter": next}),
        );
        assert_eq!(column(&page["rows"], "key"), keys[range]);
    }
    tenant.run(
        "kv",
        with(get_prefix("b"), json!({"keysOnly": true})),
        json!({"rows": [{"key": "b", "value": OMITTED}]}),
    );
}

#[test]
fn namespaces_can_be_browsed() {
    let tenant = Tenant::new();
    tenant.batch("kv", numbered(2, |key| put(key, 10)));
    assert_eq!(
        tenant.get("resources/kv/namespaces")["namespaces"],
        json!([{"namespace": "n", "rows": 2}])
    );
    let page = tenant
        .post("resources/kv/list", json!({"namespace": "n", "limit": 1, "includeExpired": true}));
    assert_fields(
        &page.expect(200),
        json!({"rows": [{"value": 10, "expired": false}], "nextAfter": "k00000", "bytes": 2}),
    );
}

#[test]
fn reads_are_limited_in_bytes() {
    let tenant = Tenant::new();
    tenant.batch("kv", numbered(70, |key| put(key, string_of(65_000))));
    let first = tenant.run("kv", get_prefix("k"), json!({"truncated": true}));
    let second = tenant.run(
        "kv",
        with(get_prefix("k"), json!({"after": first["nextAfter"]})),
        json!({"truncated": false}),
    );
    let keys = json!([column(&first["rows"], "key"), column(&second["rows"], "key")].concat());
    assert_eq!(keys, numbered(70, |key| json!(key)));
    tenant.run(
        "kv",
        json!({"op": "getMany", "ns": "n", "keys": keys}),
        json!({"truncated": true, "missing": []}),
    );
    tenant.run("kv", with(get_prefix("k"), json!({"keysOnly": true})), json!({"truncated": false}));
    // The operations of a batch share the budget, which 65 values exhaust.
    for read in [
        json!({"op": "getMany", "ns": "n", "keys": ["k00001"]}),
        with(get_prefix("k00001"), json!({"limit": 1, "after": "k"})),
    ] {
        let results = tenant.batch("kv", json!(vec![&read; 256]));
        let pages = column(&results, "rows");
        assert_eq!(pages.iter().filter(|rows| **rows != json!([])).count(), 65);
        let next = read.get("after").cloned().unwrap_or(json!(OMITTED));
        assert_fields(&results[65], json!({"rows": [], "truncated": true, "nextAfter": next}));
    }
}

#[test]
fn prefix_reads_examine_expired_keys_in_steps() {
    let fixture = start(&[]);
    let tenant = Tenant::on(&fixture.broker);
    // No leader sweeps this log group. The first step ends on a live key, the second on an expired one.
    fixture.database.execute(&format!(
        "INSERT INTO queen.kv (tenant, log_group, namespace, key, value, version, expires_us, updated_us)
         SELECT '{}', 99, 'n', 'k' || to_char(n, 'FM0000'), '1', 1, CASE WHEN n NOT IN (5, 2048, 4097) THEN 1 END, 0
         FROM generate_series(1, 7000) AS n",
        tenant.id
    ));
    let live = ["k0005", "k2048", "k4097"];
    for limit in 1..=3 {
        let next = (limit < 3).then_some(live[limit - 1]);
        let read = with(get_prefix("k"), json!({"limit": limit}));
        let page = tenant.run("kv", read, json!({"nextAfter": next}));
        assert_eq!(column(&page["rows"], "key"), live[..limit]);
    }
    let step = tenant.post("resources/kv/list", json!({"namespace": "n", "after": "k2048"}));
    assert_fields(&step.expect(200), json!({"rows": [], "truncated": true, "nextAfter": "k4096"}));
}

#[test]
fn invalid_operation_rejects_batch() {
    let tenant = Tenant::new();
    for (fields, reason) in [
        (json!({"op": "cas"}), "kv_unknown_op"),
        (json!({"ns": "Orders"}), "kv_bad_namespace"),
        (json!({"ns": "n".repeat(65)}), "kv_bad_namespace"),
        (json!({"key": ""}), "kv_bad_key"),
        (json!({"key": "a\0"}), "kv_bad_key"),
        (json!({"key": "valid"}), "kv_duplicate_key_in_call"),
        (json!({"key": "k".repeat(513)}), "kv_key_too_large"),
        (json!({"value": string_of(65_537)}), "kv_value_too_large"),
        (json!({"value": OMITTED}), "kv_bad_request"),
        (json!({"forever": true}), "kv_expiry_not_specified"),
        (json!({"forever": false, "ttlSeconds": OMITTED}), "kv_expiry_not_specified"),
        (json!({"ttlSeconds": 0}), "kv_bad_ttl"),
        (json!({"ttlSeconds": "60"}), "kv_bad_ttl"),
        (json!({"ttlSeconds": 1.5}), "kv_bad_ttl"),
        (json!({"ttlSeconds": null}), "kv_expiry_not_specified"),
        (json!({"expect": null}), "kv_bad_expect"),
        (json!({"expect": -1}), "kv_bad_expect"),
        (json!({"op": "putIfAbsent", "expect": 1}), "kv_bad_expect"),
        (json!({"op": "check"}), "kv_bad_expect"),
        (json!({"op": "incr", "delta": "1"}), "kv_bad_request"),
        (json!({"op": "incr", "delta": 1, "expect": 0}), "kv_bad_request"),
        (json!({"op": "getMany"}), "kv_bad_request"),
        (
            json!({"op": "getMany", "keys": vec!["k"; 1024], "key": OMITTED, "value": OMITTED, "ttlSeconds": OMITTED}),
            "kv_too_many_keys",
        ),
        (json!({"op": "getPrefix", "prefix": ""}), "kv_prefix_required"),
        (json!({"required": 1}), "kv_bad_request"),
        (json!({"tenantId": "t"}), "kv_tenant_not_an_input"),
    ] {
        let (status, error) = if reason.ends_with("too_large") {
            (413, "payload_too_large")
        } else {
            (400, "kv_bad_request")
        };
        let response = tenant.post("kv", json!([put("valid", 1), with(put("k", 1), fields)]));
        assert_fields(&response.json(), json!({"error": error, "reason": reason}));
        assert_eq!(response.status, status);
    }
    assert_eq!(tenant.post("kv", numbered(257, get)).expect(400)["reason"], "kv_too_many_ops");
    assert_eq!(tenant.read("valid")["found"], false);
    tenant.write(put(&"k".repeat(512), 1));
}

//! The configure, reset and delete routes.

use serde_json::{Value, json};

use crate::support::each_setup;
use crate::support::queue::numbers;

#[test]
fn unknown_option_is_named_in_error() {
    each_setup(|broker| {
        let queue = broker.queue("unknown-option");
        let response = queue.try_configure(json!({"ttlSecond": 5}));
        response.assert_error(400, "ephemeral_bad_request");
        assert!(response.text().contains("ttlSecond"), "{}", response.text());
        assert_eq!(queue.row(), None, "nothing is declared");
    });
}

#[test]
fn all_options_are_echoed_and_applied() {
    each_setup(|broker| {
        let queue = broker.queue("all-options");
        let options = json!({
            "maxBytes": 1_000_000, "maxLength": 500, "policy": "dropOldest", "ttlSeconds": 60,
            "leaseSeconds": 10, "retryLimit": 3, "windowBuffer": {"ms": 25, "count": 50},
        });
        let response = queue.configure(options.clone());
        assert_eq!(response["queue"], queue.name);
        assert_eq!(response["options"], options);
        assert_eq!(response["declared"], true);
        assert_eq!(response["durable"], false);
        assert_eq!(response["effective"]["maxLength"], 500);
        let row = queue.row().expect("declared queues are listed");
        assert_eq!(row["tier"], "declared");
        for (key, value) in options.as_object().unwrap() {
            assert_eq!(&row["options"][key], value, "{key}");
            assert_eq!(&response["effective"][key], value, "{key}");
        }
        assert_eq!(row["options"]["ttlMs"], 60_000);
    });
}

#[test]
fn options_are_echoed_verbatim() {
    each_setup(|broker| {
        let queue = broker.queue("as-sent");
        for options in [json!({}), json!({"maxLength": null}), json!({"maxLength": 999_999_999})] {
            assert_eq!(queue.configure(options.clone())["options"], options);
        }
        for body in [json!({"queue": queue.name}), json!({"queue": queue.name, "options": null})] {
            let response = queue.post("/api/v1/ephemeral/configure", &body);
            assert_eq!(response.expect(201)["declared"], true);
        }
    });
}

#[test]
fn reset_drops_messages_and_keeps_declaration() {
    each_setup(|broker| {
        let queue = broker.queue("reset-drops");
        queue.configure(json!({"maxLength": 9}));
        queue.push(&numbers(0..4));
        let leased = queue.pop_one("group=g");
        assert_eq!(queue.reset(), 4);
        assert_eq!(queue.held(), (0, 0));
        assert_eq!(queue.depth()["pending"], 0);
        let row = queue.row().unwrap();
        assert_eq!(row["tier"], "declared");
        assert_eq!(row["groups"], 1);
        assert_eq!(row["drops"], json!({"bounds": 0, "ttl": 0, "retry": 0}));
        let outcome = queue.settle_one(Some("g"), &leased.id, "completed");
        assert_eq!(outcome, "unknown");
        queue.push(&[json!("after")]);
        assert_eq!(queue.pop_payloads("group=g"), [json!("after")]);
    });
}

#[test]
fn reset_of_missing_queue_is_no_op() {
    each_setup(|broker| {
        let queue = broker.queue("reset-unknown");
        assert_eq!(queue.reset(), 0);
        assert_eq!(queue.row(), None);
    });
}

#[test]
fn delete_reports_previous_state() {
    each_setup(|broker| {
        let queue = broker.queue("delete-reports");
        queue.configure(json!({}));
        queue.push(&[json!(1)]);
        assert_eq!(queue.delete(), (true, true));
        assert_eq!(queue.delete(), (false, false));
        assert_eq!(queue.row(), None);
        queue.try_depth("").assert_error(404, "ephemeral_queue_not_found");

        let implicit = broker.queue("delete-reports-implicit");
        implicit.push(&[json!(1)]);
        assert_eq!(implicit.delete(), (true, false));
        assert_eq!(implicit.pop(""), [], "delete discards messages");
    });
}

#[test]
fn excessive_options_are_clamped() {
    each_setup(|broker| {
        let queue = broker.queue("excessive-options");
        let requested = json!({
            "maxBytes": 1_000_000_000_000_u64, "maxLength": 1_000_000_000, "leaseSeconds": 1_000_000,
            "retryLimit": 1_000_000, "windowBuffer": {"ms": 1_000_000, "count": 1_000_000},
        });
        let response = queue.configure(requested.clone());
        assert_eq!(response["options"], requested);
        let effective = json!({
            "maxBytes": 16_777_216, "maxLength": 10_000, "leaseSeconds": 86_400,
            "retryLimit": 1_000, "windowBuffer": {"ms": 60_000, "count": 10_000},
        });
        let row = queue.row().unwrap();
        for (key, value) in effective.as_object().unwrap() {
            assert_eq!(&row["options"][key], value, "{key}");
            assert_eq!(&response["effective"][key], value, "{key}");
        }
    });
}

#[test]
fn implicit_queue_uses_defaults() {
    each_setup(|broker| {
        let queue = broker.queue("defaults");
        queue.push(&[json!(1)]);
        let row = queue.row().unwrap();
        assert_eq!(row["tier"], "implicit");
        let mut options = row["options"].clone();
        for key in ["ttlMs", "queueExpiresMs", "groupExpiresMs"] {
            assert_eq!(options.as_object_mut().unwrap().remove(key), Some(json!(null)));
        }
        let expected = json!({
            "maxBytes": 16_777_216, "maxLength": 10_000, "policy": "reject", "ttlSeconds": 0,
            "leaseSeconds": 30, "retryLimit": 5, "windowBuffer": {"ms": 0, "count": 0},
        });
        assert_eq!(options, expected);
    });
}

#[test]
fn invalid_options_are_rejected() {
    each_setup(|broker| {
        let queue = broker.queue("bad-options");
        let bad = [
            json!({"maxBytes": -1}),
            json!({"maxLength": 1.5}),
            json!({"maxLength": 5.0}),
            json!({"maxLength": "5"}),
            json!({"leaseSeconds": true}),
            json!({"retryLimit": []}),
            json!({"policy": "DropOldest"}),
            json!({"policy": 1}),
            json!({"windowBuffer": {"ms": 1, "seconds": 2}}),
            json!({"windowBuffer": {"ms": -1}}),
            json!({"windowBuffer": 5}),
            json!({"deadLetterQueue": true}),
            json!([]),
            json!("fast"),
        ];
        for options in bad {
            let response = queue.try_configure(options.clone());
            assert_eq!(response.status, 400, "{options}: {}", response.text());
            response.assert_error(400, "ephemeral_bad_request");
        }
        assert_eq!(queue.row(), None);
    });
}

#[test]
fn invalid_ttl_reports_reason() {
    each_setup(|broker| {
        let queue = broker.queue("bad-ttl");
        let cases: [(Value, &str); 8] = [
            (json!("60"), "ttl_not_integer"),
            (json!(5.5), "ttl_not_integer"),
            (json!(true), "ttl_not_integer"),
            (json!([1]), "ttl_not_integer"),
            (json!({}), "ttl_not_integer"),
            (json!(-3), "ttl_negative"),
            (json!(315_360_001), "ttl_too_large"),
            (json!(u64::MAX), "ttl_too_large"),
        ];
        for (ttl, reason) in cases {
            let response = queue.try_configure(json!({"ttlSeconds": ttl}));
            response.assert_error(400, "ephemeral_bad_request");
            let body = response.json();
            assert_eq!(body["reason"], reason, "{ttl}: {body}");
            let field = body["field"].as_str().unwrap_or_default();
            assert!(field.contains("ttlSeconds"), "{body}");
        }
        queue.configure(json!({"ttlSeconds": 315_360_000}));
        queue.configure(json!({"ttlSeconds": 4_294_967}));
    });
}

#[test]
fn configure_replaces_all_options() {
    each_setup(|broker| {
        let queue = broker.queue("replace");
        queue.configure(json!({"maxLength": 7, "leaseSeconds": 3}));
        queue.configure(json!({"leaseSeconds": 4}));
        let options = queue.row().unwrap()["options"].clone();
        assert_eq!(options["maxLength"], 10_000);
        assert_eq!(options["leaseSeconds"], 4);
    });
}

#[test]
fn configure_promotes_implicit_queue() {
    each_setup(|broker| {
        let queue = broker.queue("promote");
        queue.push(&numbers(0..2));
        queue.configure(json!({"maxLength": 50}));
        assert_eq!(queue.row().unwrap()["tier"], "declared");
        assert_eq!(queue.pop_payloads("batch=2"), numbers(0..2));
    });
}

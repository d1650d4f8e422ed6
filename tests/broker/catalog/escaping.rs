//! Unusual queue names and options round-trip through the database.

use serde_json::json;

use crate::catalog::fixtures::{broker_on, declare, has_option};
use crate::support::{Database, encode};

/// Names that would break incorrect SQL, array or JSON escaping.
const NAMES: [&str; 8] = [
    "'; DROP TABLE queen.switch; --",
    "\"quoted\" \\ back\\slash",
    "$1 $$ :name ?",
    "{\"a\", null}",
    "NULL",
    "ключ \u{1f511} \u{202e}",
    "a/b c\tnew\nline",
    " leading and trailing ",
];

#[test]
fn unusual_names_round_trip() {
    let database = Database::create();
    let broker = broker_on(&database).start();
    let long = "\u{e9}".repeat(256);
    let names: Vec<&str> = NAMES.into_iter().chain([long.as_str()]).collect();
    let mut declared = Vec::new();
    for name in names {
        let body = json!({"queue": name, "options": {"maxLength": 7}});
        let response = broker.plain_client().post("/api/v1/ephemeral/configure", &body);
        // Name validation rejects some of these before they reach the database.
        if response.status == 400 {
            response.assert_error(400, "ephemeral_bad_request");
        } else {
            assert_eq!(response.expect(201)["durable"], true, "{name}");
            declared.push(name);
        }
    }
    assert!(declared.len() > NAMES.len() / 2, "{declared:?}");
    broker.kill();
    let broker = broker.restart();
    for name in declared {
        assert!(has_option(&broker.queue_named(name), "maxLength", 7), "{name}");
        let target = format!("/api/v1/ephemeral/queue/{}", encode(name));
        let body = broker.plain_client().delete(&target).expect(200);
        assert_eq!(body["declared"], true, "{name}");
    }
    let sql = "SELECT count(*) FROM queen.ephemeral_queue";
    let row = database.client().query_one(sql, &[]);
    assert_eq!(row.expect("count").get::<_, i64>(0), 0);
    database.execute("SELECT FROM queen.switch");
}

#[test]
fn nul_in_name_returns_400() {
    let database = Database::create();
    let broker = broker_on(&database).start();
    let body = br#"{"queue":"a\u0000b","options":{}}"#;
    let response = broker.plain_client().post_raw("/api/v1/ephemeral/configure", body);
    response.assert_error(400, "ephemeral_bad_request");
    declare(&broker.queue("fine"), json!({}));
}

#[test]
fn oversized_options_cause_no_server_error() {
    let database = Database::create();
    let broker = broker_on(&database).start();
    let queue = broker.queue("wide");
    let space = " ".repeat(1_000_000);
    let body = format!(r#"{{"queue":"{}","options":{{{space}"maxLength":7}}}}"#, queue.name);
    let response = queue.post_raw("/api/v1/ephemeral/configure", body.as_bytes());
    if response.status == 201 {
        let name = queue.name.clone();
        drop(queue);
        broker.kill();
        let broker = broker.restart();
        assert!(has_option(&broker.queue_named(&name), "maxLength", 7));
    } else {
        assert!((400..500).contains(&response.status), "{}", response.text());
        assert_eq!(queue.row(), None);
        declare(&broker.queue("fine"), json!({}));
    }
}

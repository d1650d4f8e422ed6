//! Message lookup, message listings and dead-letter listings.

use serde_json::{Value, json};

use crate::durable::fixture::{Queue, address};
use crate::support::{encode, eventually};

#[test]
fn message_detail_tracks_status() {
    let queue = Queue::configured(json!({"leaseTime": 60}));
    queue.push("p/1", &[7, 8]);
    let leased = queue.pop("g", "batch=1");
    let path = format!("messages/{}", address(&leased[0]));
    let detail = queue.get(&path).expect(200);
    assert_eq!((&detail["id"], &detail["transactionId"]), (&leased[0]["id"], &json!("7")));
    assert_eq!((&detail["queue"], &detail["partition"]), (&json!(queue.name), &json!("p/1")));
    assert_eq!(detail["queuePath"], format!("{}/p/1", queue.name));
    assert_eq!((&detail["data"], &detail["payload"]), (&json!(7), &json!(7)));
    assert_eq!((&detail["status"], &detail["consumed"]), (&json!("processing"), &json!(false)));
    assert_eq!(detail["queueConfig"]["leaseTime"], 60);
    assert_eq!(detail["consumerGroups"][0]["name"], "g");
    assert!(detail["leaseExpiresAt"].is_string() && detail["createdAt"].is_string());
    assert_eq!((&detail["traceId"], &detail["producerSub"]), (&Value::Null, &Value::Null));
    assert_eq!((&detail["isEncrypted"], &detail["mode"]), (&json!(false), &json!({"type": "bus"})));
    assert_eq!(detail["createdAt"], leased[0]["createdAt"]);

    queue.ack("g", &leased, "completed");
    let settled = queue.get(&path).expect(200);
    assert_eq!((&settled["status"], &settled["consumed"]), (&json!("settled"), &json!(true)));
    assert_eq!(settled["consumerGroups"][0]["leaseExpiresAt"], Value::Null);
    let leased = queue.pop("g", "batch=1");
    queue.ack("g", &leased, "dlq");
    let dead = queue.get(&format!("messages/{}", address(&leased[0]))).expect(200);
    assert_eq!(
        (&dead["status"], &dead["errorMessage"]),
        (&json!("dead_letter"), &json!("it failed"))
    );
    assert_eq!(dead["group"], "g");
}

#[test]
fn unknown_message_is_not_found() {
    let queue = Queue::configured(json!({}));
    queue.push("p", &[7]);
    let leased = queue.pop("g", "batch=1");
    let id = leased[0]["partitionId"].as_str().expect("an id");
    for path in [
        format!("messages/{id}/8"),
        format!("messages/{id}/"),
        format!("messages/{id}/%00"),
        "messages/999999999999/7".to_owned(),
        "messages/99999999999999999999999999/7".to_owned(),
        "messages/8a5e7c3e-0000-4000-8000-000000000000/7".to_owned(),
    ] {
        let response = queue.get(&path);
        assert_eq!(response.status, 404, "{path}: {}", response.text());
        assert_eq!(response.json()["error"], "Message not found");
    }
}

#[test]
fn messages_are_sorted_and_filtered() {
    let queue = Queue::configured(json!({}));
    queue.push("a", &[1, 2]);
    queue.push("b", &[3]);
    let path = format!("messages?queue={}", encode(&queue.name));
    let list = |query: &str| queue.get(&format!("{path}{query}")).expect(200);
    let numbers = |listed: &Value| {
        let rows = listed["messages"].as_array().expect("messages").iter();
        rows.map(|row| row["data"].as_u64().expect("a number")).collect::<Vec<_>>()
    };
    let all = list("&limit=50");
    assert_eq!(numbers(&all), [3, 2, 1]);
    assert_eq!((&all["total"], &all["mode"]["type"]), (&json!(3), &json!("none")));
    let row = &all["messages"][1];
    assert_eq!((&row["transactionId"], &row["status"]), (&json!("2"), &json!("pending")));
    assert!(row["txnHash"].is_string() && row["segment"]["seq"].is_i64());
    assert_eq!(row["payloadAvailable"], true);
    assert_eq!(numbers(&list("&limit=1&offset=1")), [2]);
    assert_eq!(numbers(&list("&partition=b")), [3]);
    assert_eq!(numbers(&list("&to=2000-01-01")), [] as [u64; 0]);
    assert_eq!(numbers(&list("&from=2100-01-01")), [] as [u64; 0]);
    assert_eq!(numbers(&list("&to=2100-01-01&from=2000-01-01")), [3, 2, 1]);
    queue.ack_all("g");
    queue.push("a", &[4]);
    assert_eq!(numbers(&list("&status=settled")), [3, 2, 1]);
    let pending = list("&status=pending");
    assert_eq!((numbers(&pending), &pending["mode"]["type"]), (vec![4], &json!("bus")));
    assert_eq!(pending["messages"][0]["busStatus"], json!({"consumedBy": 0, "totalGroups": 1}));
    queue.dead_letter_all("g");
    assert_eq!(numbers(&list("&status=dead_letter")), [4]);
}

#[test]
fn message_that_did_not_succeed_is_never_called_completed() {
    let options = json!({
        "onExpired": "drop", "retryLimit": 0, "deadLetterQueue": false, "dlqAfterMaxRetries": false,
    });
    let queue = Queue::configured(options);
    let group = "__QUEUE_MODE__";
    queue.push("a", &[0]);
    queue.ack(group, &queue.pop(group, "batch=1"), "failed");
    let item = json!({"queue": queue.name, "partition": "a", "payload": 1, "ttlMs": 1});
    queue.post("push", &json!({"items": [item]})).expect(201);
    queue.push("a", &[2]);
    queue.post(&format!("{}/seek", queue.group_path(group)), &json!({"offset": 3})).expect(200);

    let path = format!("messages?queue={}", queue.name);
    queue.get(&format!("{path}&status=completed")).assert_error(400, "bad_request");
    let listing = queue.get(&format!("{path}&status=settled")).expect(200);
    assert_eq!(listing["total"], 3);
    for message in listing["messages"].as_array().unwrap() {
        let detail = queue.get(&format!("messages/{}", address(message))).expect(200);
        let of_group = &detail["consumerGroups"][0]["status"];
        let statuses = [&message["status"], &message["queueStatus"], &detail["status"], of_group];
        assert_eq!(statuses, ["settled"; 4]);
    }
    crate::support::eventually("all are counted as settled", || {
        let detail = queue.get(&format!("resources/queues/{}", queue.name)).expect(200);
        [&detail["totals"], &detail["partitions"][0]["stats"]]
            .iter()
            .all(|counts| counts["settled"] == 3 && counts.get("completed") == Some(&Value::Null))
    });
    let overview = queue.get("resources/overview").expect(200);
    assert_eq!(overview["messages"].get("completed"), Some(&Value::Null));
}

/// Follows `nextOffset`, and returns the transaction ids on each page.
fn pages(queue: &Queue, listing: &str) -> Vec<Vec<u64>> {
    let (mut pages, mut offset) = (Vec::new(), json!(0));
    while !offset.is_null() {
        let path = format!("{listing}&queue={}&offset={offset}", encode(&queue.name));
        let page = queue.get(&path).expect(200);
        let id = |row: &Value| row["transactionId"].as_str().unwrap().parse().unwrap();
        pages.push(page["messages"].as_array().unwrap().iter().map(id).collect());
        offset = page["nextOffset"].clone();
    }
    pages
}

#[test]
fn pages_of_simultaneous_messages_do_not_overlap() {
    let queue = Queue::configured(json!({}));
    let item = |number: u64| {
        let [partition, id] = [number / 3, number].map(|number| number.to_string());
        json!({"queue": queue.name, "partition": partition, "transactionId": id})
    };
    let push = |numbers: std::ops::Range<u64>| {
        let items = Value::from_iter(numbers.map(item));
        queue.post("push", &json!({"items": items})).expect(201);
    };
    push(0..120);
    let all = pages(&queue, "messages?limit=120").concat();
    assert_eq!(all.len(), 120);
    assert_eq!(pages(&queue, "messages?limit=7").concat(), all);

    // Messages after the end of the range must not count towards the page.
    let newest = || {
        let path = format!("messages?limit=1&queue={}", encode(&queue.name));
        queue.get(&path).expect(200)["messages"][0]["createdAt"].take()
    };
    let (first, mut next) = (newest(), 120);
    eventually("the clock advances", || {
        push(next..next + 30);
        next += 30;
        newest() != first
    });
    let to = newest();
    push(next..next + 60);
    let listing = format!("messages?limit=7&to={}", to.as_str().unwrap());
    assert!(pages(&queue, &listing).concat().ends_with(&all));
}

#[test]
fn pages_continue_after_the_byte_limit() {
    let queue = Queue::configured(json!({}));
    for id in ["1", "2", "3"] {
        let item =
            json!({"queue": queue.name, "transactionId": id, "payload": "x".repeat(4 << 20)});
        queue.post("push", &json!({"items": [item]})).expect(201);
    }
    queue.dead_letter_all("g");
    for listing in ["messages?", "messages?status=dead_letter", "dlq?"] {
        assert_eq!(pages(&queue, listing), [vec![3, 2], vec![1]], "{listing}");
    }
}

#[test]
fn dead_letters_are_filtered_and_counted() {
    let queue = Queue::configured(json!({}));
    queue.push("a", &[1, 2]);
    queue.push("b", &[3]);
    queue.dead_letter_all("g");
    queue.dead_letter_all("h");
    let path = format!("dlq?queue={}", encode(&queue.name));
    let list = |query: &str| queue.get(&format!("{path}{query}")).expect(200);
    let by_group = list("&consumerGroup=g");
    assert_eq!(
        (&by_group["total"], &by_group["pagination"]),
        (&json!(3), &json!({"limit": 100, "offset": 0}))
    );
    let row = &by_group["messages"][0];
    for key in ["id", "transactionId", "partitionId", "createdAt", "failedAt"] {
        assert!(row[key].is_string(), "{key} of {row}");
    }
    assert_eq!((&row["queue"], &row["consumerGroup"]), (&json!(queue.name), &json!("g")));
    assert_eq!((&row["errorMessage"], &row["retryCount"]), (&json!("it failed"), &json!(0)));
    assert!(row["data"].is_u64() && row["producerSub"].is_null());
    let page = list("&limit=2&offset=1");
    assert_eq!(page["messages"].as_array().map(Vec::len), Some(2));
    assert_eq!(page["total"], 6, "total covers all pages");
    let ids = |listed: &Value| {
        let rows = listed["messages"].as_array().expect("messages").iter();
        rows.map(|row| row["id"].as_str().expect("an id").parse().expect("a number"))
            .collect::<Vec<u64>>()
    };
    assert!(ids(&list("")).is_sorted_by(|newer, older| newer > older));
    assert_eq!(list("&partition=b")["total"], 2);
    assert_eq!(list("&from=2100-01-01")["total"], 0);
    assert_eq!(list("&from=2000-01-01&to=2100-01-01")["total"], 6);
    let past_end = list("&offset=10");
    assert_eq!((&past_end["total"], &past_end["messages"]), (&json!(6), &json!([])));
}

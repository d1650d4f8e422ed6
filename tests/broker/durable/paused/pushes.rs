//! A push is paused while the new leader pushes one of the same messages and consumes, and while
//! retention removes the segments that the paused push was about to follow.

use super::*;

const AUDIT: &str = "consumerGroup=audit&autoAck=true";

/// Ages the segments before `offset`, runs retention, and returns the number of segments removed.
fn apply_retention(database: &mut postgres::Client, offset: usize) -> i32 {
    let age = "UPDATE queen.durable_segment SET created_us = created_us - 10000000000
               WHERE base_offset + count <= $1";
    database.execute(age, &[&(offset as i64)]).unwrap();
    let retain = "SELECT removed FROM queen.apply_retention(0, '', 1000, 1000)";
    database.query_one(retain, &[]).unwrap().get(0)
}

/// Pushes at both leaders to a queue whose first `base` messages have been consumed.
fn assert_stored_once(pair: &mut Pair, queue: &str, base: usize, step: u64, end_pause: EndPause) {
    let mut database = pair.database.client();
    let mut log = Vec::new();
    let (old, new) = pair.take_over_during(
        step,
        end_pause,
        |client| push(client, queue, &["a", "shared"]),
        |client| {
            let results = push(client, queue, &["b", "shared"]);
            log = pop(client, queue, AUDIT);
            consume(client, queue);
            assert_eq!(apply_retention(&mut database, base) > 0, base > 0);
            let status = push(client, queue, &["c"])[0]["status"].take();
            assert!(status == "queued" || status == "buffered", "{status}");
            results
        },
    );
    let statuses =
        [&old[0], &old[1], &new[0], &new[1]].map(|result| result["status"].as_str().unwrap());
    match statuses {
        ["queued", "queued", "queued", "duplicate"]
        | ["queued", "duplicate", "queued", "queued"]
        | ["buffered", "buffered", "queued", "queued" | "duplicate"] => {}
        // The new leader spools until the old one has announced its spool and replayed it.
        ["queued", "queued", "buffered", "buffered"]
        | ["buffered", "buffered", "buffered", "buffered"] => {}
        _ => panic!("step {step}: {statuses:?}"),
    }

    pair.discard_cache();
    log.extend(pop(&mut pair.client(), queue, AUDIT));
    let offsets = Vec::from_iter(log.iter().map(|message| message["offset"].clone()));
    assert_eq!(offsets, Vec::from_iter(base..base + 4), "step {step}");
    let mut stored = ids(&log);
    stored.sort();
    assert_eq!(stored, ["a", "b", "c", "shared"], "step {step}");
    for result in [&old[0], &old[1], &new[0], &new[1]] {
        if let Some(offset) = result["offset"].as_u64() {
            assert_eq!(log[offset as usize - base]["id"], result["message_id"]);
        }
    }
}

fn push_to_existing_queue(end_pause: EndPause) {
    let mut pair = Pair::start();
    for step in COMMIT_STEPS {
        let queue = format!("q{step}");
        pair.configure(
            &queue,
            json!({"retentionEnabled": true, "retentionSeconds": 1000, "dedupWindowSeconds": 1000}),
        );
        push(&mut pair.client(), &queue, &["first"]);
        assert_eq!(pop(&mut pair.client(), &queue, AUDIT).len(), 1);
        assert_stored_once(&mut pair, &queue, 1, step, end_pause);
    }
}

#[test]
#[ignore = "slow"]
fn resumed_push_is_stored_once() {
    push_to_existing_queue(PgProxy::resume);
}

#[test]
#[ignore = "slow"]
fn disconnected_push_is_stored_once() {
    push_to_existing_queue(PgProxy::cut);
}

#[test]
#[ignore = "slow"]
fn push_that_creates_its_queue_is_stored_once() {
    let mut pair = Pair::start();
    for step in COMMIT_STEPS {
        assert_stored_once(&mut pair, &format!("q{step}"), 0, step, PgProxy::resume);
    }
}

#[test]
#[ignore = "slow"]
fn disconnected_push_is_stored_once_without_dedup_or_takeover() {
    let pair = Pair::start();
    pair.configure("q", json!({"dedupWindowSeconds": 0}));
    for step in COMMIT_STEPS {
        let (results, ()) =
            pair.pause(step, PgProxy::cut, |client| push(client, "q", &["a", "b"]), || {});
        pair.leader.wait_until_serving_as("leader");
        let log = pop(&mut pair.client(), "q", AUDIT);
        assert_eq!(ids(&log), ["a", "b"], "step {step}");
        assert_eq!(log[0]["id"], results[0]["message_id"]);
    }
}

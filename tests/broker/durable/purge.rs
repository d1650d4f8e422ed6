//! Purging a durable queue.

use serde_json::{Value, json};

use crate::durable::fixture::Queue;

#[track_caller]
fn purge(queue: &Queue) -> u64 {
    let response = queue.post_raw(&format!("resources/queues/{}/purge", queue.name), "");
    response.expect(200)["purged"].as_u64().unwrap()
}

#[test]
fn no_group_receives_purged_messages() {
    let queue = Queue::configured(json!({"maxSize": 5, "retryLimit": 7}));
    let bystander = Queue::configured(json!({}));
    bystander.push("a", &[1]);
    queue.push("a", &[0]);
    queue.dead_letter_all("done");
    queue.push("a", &[1, 2]);
    queue.push("b", &[3, 4]);
    assert_eq!(queue.ack_all("done"), 4);
    let leased = queue.pop("leasing", "batch=100");
    assert_eq!(purge(&queue), 5);
    assert_eq!(purge(&queue), 0);

    let message = &leased[1];
    let ack = json!({
        "transactionId": message["transactionId"], "partitionId": message["partitionId"],
        "leaseId": message["leaseId"], "status": "failed", "consumerGroup": "leasing",
    });
    assert_eq!(queue.post("ack", &ack).expect(200)[0]["success"], false);
    queue.post(&format!("{}/seek", queue.group_path("done")), &json!({"offset": 0})).expect(200);
    assert_eq!(queue.pop("conflating", "conflation=true"), [Value::Null; 0]);
    // These fit only if the purge has freed the space.
    queue.push("a", &[5, 6, 7, 8]);
    for group in ["done", "leasing", "new"] {
        assert_eq!(queue.pop_numbers(group), [5, 6, 7, 8], "{group}");
    }
    assert_eq!(bystander.pop_numbers("done"), [1]);
    let dead_letters = queue.get(&format!("dlq?queue={}", queue.name)).expect(200);
    assert_eq!(dead_letters["messages"].as_array().unwrap().len(), 1);
    let configured = queue.post("configure", &json!({"queue": queue.name})).expect(200);
    assert_eq!(configured["options"]["retryLimit"], 7);
}

#[test]
fn concurrent_pushes_are_either_purged_or_delivered() {
    let queue = Queue::configured(json!({}));
    let mut purged = 0;
    std::thread::scope(|scope| {
        let producer = scope.spawn(|| {
            (0..40).for_each(|number| queue.push(&(number % 5).to_string(), &[number]));
        });
        while !producer.is_finished() && purged < 20 {
            purged += purge(&queue);
        }
    });
    assert_eq!(queue.pop_numbers("late"), Vec::from_iter(purged..40));
}

#[test]
fn rejects_filters_and_unknown_queues() {
    let queue = Queue::configured(json!({}));
    queue.push("a", &[1]);
    let path = format!("resources/queues/{}/purge", queue.name);
    queue.post(&path, &json!({"partition": "b"})).expect(400);
    queue.post(&format!("{path}?partition=b"), &json!({})).expect(400);
    queue.post("resources/queues/missing/purge", &json!({})).assert_error(404, "not_found");
    assert_eq!(queue.post(&path, &json!({})).expect(200)["purged"], 1);
}

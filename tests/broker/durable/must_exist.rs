//! A configure with `mustExist` never creates a durable queue.

use serde_json::json;

use crate::durable::fixture::Queue;

#[test]
fn configure_with_must_exist_does_not_create_a_deleted_queue() {
    let queue = Queue::configured(json!({}));
    let path = format!("resources/queues/{}", queue.name);
    let update = json!({"queue": queue.name, "mustExist": true, "options": {"retryLimit": 7}});
    assert_eq!(queue.post("configure", &update).expect(200)["options"]["retryLimit"], 7);
    queue.delete(&path).expect(200);
    queue.post("configure", &update).assert_error(404, "not_found");
    queue.get(&path).assert_error(404, "not_found");
    queue.post("configure", &json!({"queue": queue.name, "mustExist": false})).expect(200);
    queue.get(&path).expect(200);
}

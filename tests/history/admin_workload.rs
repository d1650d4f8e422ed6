//! Clients that abandon every request, including those that reset or delete a queue.
//!
//! They use queues of their own and record nothing. The brokers must survive them, and the history
//! of the other queues must stay valid.

use serde_json::{Value, json};

use crate::workload::Session;

/// Enough that every broker is likely to own one.
const QUEUES: usize = 6;

pub(crate) const OPERATIONS: [fn(&mut Session<'_>); 1] = [abandon_request];

/// Method, path and body.
type Request = (&'static str, String, Option<Value>);

fn abandon_request(session: &mut Session<'_>) {
    let queue = format!("scratch-{}", session.rng.usize(..QUEUES));
    let partition = format!("p{}", session.rng.u8(..4));
    let requests = if session.rng.u8(..4) == 0 {
        durable_requests(&queue)
    } else {
        ephemeral_requests(&queue, &partition)
    };
    let (method, path, body) = session.rng.choice(requests).unwrap();
    session.send_and_abandon(method, &path, body);
}

fn ephemeral_requests(queue: &str, partition: &str) -> Vec<Request> {
    let push = json!({"queue": queue, "partition": partition, "messages": [{"payload": 1}]});
    let ack = json!({"queue": queue, "group": "g", "acks": [{"id": format!("e:1:{partition}:1")}, {"id": "e:1:Default:1"}]});
    vec![
        post("ephemeral/push", push),
        post("ephemeral/ack", ack),
        post("ephemeral/configure", json!({"queue": queue, "options": {"maxLength": 100}})),
        post("ephemeral/reset", json!({"queue": queue})),
        get(format!("ephemeral/pop?queue={queue}&group=g&wait=true&timeout=100")),
        get(format!("ephemeral/queues/{queue}/depth")),
        get("ephemeral/queues".to_owned()),
        delete(format!("ephemeral/queues/{queue}/groups/g")),
        delete(format!("ephemeral/queue/{queue}")),
    ]
}

fn durable_requests(queue: &str) -> Vec<Request> {
    let group = format!("consumer-groups/scratch/queues/{queue}");
    vec![
        post("push", json!({"items": [{"queue": queue, "payload": 1}]})),
        post("configure", json!({"queue": queue, "options": {"leaseTime": 1}})),
        post(&format!("{group}/seek"), json!({"toEnd": true})),
        get(format!(
            "pop/queue/{queue}?consumerGroup=scratch&subscriptionMode=all&wait=true&timeout=100"
        )),
        get(format!("resources/queues/{queue}/depth")),
        get("resources/queues".to_owned()),
        delete(group),
        delete(format!("resources/queues/{queue}")),
    ]
}

fn post(path: &str, body: Value) -> Request {
    ("POST", path.to_owned(), Some(body))
}

fn get(path: String) -> Request {
    ("GET", path, None)
}

fn delete(path: String) -> Request {
    ("DELETE", path, None)
}

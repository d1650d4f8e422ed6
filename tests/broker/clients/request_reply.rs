//! The request/reply pattern with the Rust SDK.

use std::time::Duration;

use queen_mq::Ephemeral;
use serde_json::json;

use super::{brokers, ephemeral};
use crate::support::queue::metrics_sample;
use crate::support::{BrokerBuilder, Setup, unique};

const REQUESTS: usize = 200;

async fn respond(queen: Ephemeral, requests: String, count: usize) {
    let mut replied = 0;
    while replied < count {
        let batch = queen
            .pop(&requests)
            .group("responders")
            .batch(50)
            .wait(true)
            .poll_timeout(Duration::from_secs(10))
            .send()
            .await
            .expect("popped");
        for message in &batch.messages {
            let inbox = message.payload["replyTo"].as_str().expect("inbox");
            let reply = json!({"square": message.payload["n"].as_u64().expect("n").pow(2)});
            queen.push(inbox, reply).send().await.expect("replied");
        }
        queen.ack(&batch).await.expect("acked");
        replied += batch.len();
    }
}

async fn send_request(queen: Ephemeral, requests: String, number: usize) {
    let inbox = unique("rust-inbox");
    let request = json!({"replyTo": inbox, "n": number});
    queen.push(&requests, request).send().await.expect("push request");
    let batch = queen
        .pop(&inbox)
        .wait(true)
        .commit_on_delivery(true)
        .poll_timeout(Duration::from_secs(20))
        .send()
        .await
        .expect("reply");
    assert_eq!(batch.len(), 1, "request {number}");
    assert_eq!(batch.messages[0].payload["square"], number * number);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn many_requesters_each_get_their_own_reply() {
    for broker in brokers() {
        let queen = ephemeral(&broker);
        let requests = unique("rust-requests");
        let responder = tokio::spawn(respond(queen.clone(), requests.clone(), REQUESTS));
        let requesters: Vec<_> = (0..REQUESTS)
            .map(|number| tokio::spawn(send_request(queen.clone(), requests.clone(), number)))
            .collect();
        for requester in requesters {
            requester.await.expect("reply");
        }
        responder.await.expect("responder task");
    }
}

/// Keeps creating clients until the per-core counters show that every core has served requests.
#[tokio::test]
async fn clients_on_all_cores_share_queue() {
    for &setup in Setup::all() {
        let broker = BrokerBuilder::new(setup).start();
        let served = || {
            let text = broker.metrics();
            let requests_on = |core| {
                metrics_sample(&text, &format!("queen_core_requests_total{{core=\"{core}\"}}"))
            };
            (0..setup.shards).map(requests_on).fold(f64::INFINITY, f64::min)
        };
        let before = served();
        let mut opened = 0;
        while served() < before + 20.0 {
            assert!(opened < 1_000, "the kernel leaves a core without connections");
            opened += 1;
            // Each SDK client has its own connection pool.
            let (pusher, popper) = (ephemeral(&broker), ephemeral(&broker));
            let parked = tokio::spawn(async move {
                let pop = popper.pop("shared").group("g").wait(true);
                let batch = pop.send().await.expect("popped");
                popper.ack(&batch).await.expect("acked");
                batch.messages[0].payload.clone()
            });
            let push = pusher.push("shared", opened);
            push.partition(format!("p{}", opened % 5)).send().await.expect("pushed");
            assert_eq!(parked.await.expect("message"), opened);
        }
        let crossed = broker.sample("queen_core_hops_total{core=\"0\"}") > 0.0;
        assert_eq!(crossed, setup.shards > 1);
    }
}

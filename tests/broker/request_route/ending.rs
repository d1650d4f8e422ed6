//! Calls that end without a reply: no responder, timeouts, disconnects and shutdown.

use super::*;
use crate::support::Setup;
use crate::support::setup::in_parallel;

#[test]
fn unanswered_call_times_out_and_is_counted_without_latency() {
    let broker = BrokerBuilder::any().start();
    let queue = broker.queue("service");
    let response = queue.post(REQUEST, &body(&queue, json!({"payload": 1, "timeoutMs": 50})));
    response.assert_error(504, "timeout");
    eventually("the request has expired", || queue.waiting_calls() == Some(0));
    let route = format!(r#"method="POST",route="{REQUEST}""#);
    let counted = format!(r#"queen_http_responses_total{{{route},status="504"}}"#);
    assert_eq!(broker.sample(&counted), 1.0);
    let timed = format!("queen_http_request_duration_seconds_count{{{route}}} 1");
    assert!(!broker.metrics().contains(&timed));
}

#[test]
fn call_without_a_worker_fails_and_names_the_alternatives_to_a_pop() {
    each_setup(|broker| {
        let queue = broker.queue("mistyped");
        let body = body(&queue, json!({"payload": 1, "waitForResponder": false}));
        // On a new broker, the first request waits and fails later.
        for _ in 0..2 {
            queue.post(REQUEST, &body).assert_error(503, "no_responders");
        }
        let _parked = queue.park(broker.client(), "");
        let response = queue.post(REQUEST, &with(body, json!({"timeoutMs": 10_000})));
        response.assert_error(503, "no_responders");
        for text in [&queue.name, "queen reply --http", "inbox"] {
            assert!(response.text().contains(text), "{}", response.text());
        }
    });
}

#[test]
fn waiting_call_holds_its_budget_until_the_client_leaves() {
    in_parallel(&Setup::each_driver_with(2), |&setup| {
        let broker = BrokerBuilder::new(setup).start();
        let queue = broker.queue("service");
        let half_close = |mut client: Client| {
            client.shutdown_write();
            assert!(client.is_closed());
        };
        let endings: [fn(Client); 3] = [drop, Client::reset, half_close];
        for leave in endings {
            let mut worker = queue.worker(1);
            // One call runs, and the other waits.
            let mut clients = [(); 2].map(|()| broker.client());
            for client in &mut clients {
                send(client, &queue, json!({"payload": "x".repeat(300_000)}));
            }
            let running = worker.next_call();
            eventually("a call waits", || broker.budget_fill("waiting_calls") > 0.0);
            assert!(buffered_bytes(&broker, "requests") >= 600_000.0);
            clients.into_iter().for_each(leave);
            worker.expect_cancel(&running);
            eventually("no call waits", || broker.budget_fill("waiting_calls") == 0.0);
            worker.send_data([running.echo()]);
            worker.unserve(running.member);
            eventually("the budgets are unused", || {
                buffered_bytes(&broker, "requests") + buffered_bytes(&broker, "responses") == 0.0
            });
        }
    });
}

#[test]
fn stopping_broker_waits_for_replies_and_then_fails_its_calls() {
    in_parallel(&Setup::each_driver_with(2), |&setup| {
        let broker = BrokerBuilder::new(setup).set("QUEEN_DRAIN_TIMEOUT_MS", 5_000).start();
        let queue = broker.queue("service");
        let mut session = broker.session();
        let [mut answered, mut unanswered] = [(); 2].map(|()| broker.client());
        send(&mut unanswered, &queue, json!({"payload": 1}));
        let mut hung = queue.worker(1);
        hung.next_call();
        session.serve(&queue.name, json!({}));
        send(&mut answered, &queue, json!({"payload": 1}));
        let call = session.next_call();
        broker.send_sigterm();
        session.next("reconnect");
        session.send_data([call.reply(2)]);
        assert_eq!(answered.read().expect(200)["payload"], 2);
        drop((answered, session));
        unanswered.read().assert_error(503, "outcome_unknown");
        drop((unanswered, hung));
        assert!(broker.wait_for_exit().success(), "{}", broker.output());
    });
}

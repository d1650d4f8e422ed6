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
    eventually("the request has expired", || queue.row().is_none_or(|row| row["depth"] == 0));
    let route = format!(r#"method="POST",route="{REQUEST}""#);
    let counted = format!(r#"queen_http_responses_total{{{route},status="504"}}"#);
    assert_eq!(broker.sample(&counted), 1.0);
    let timed = format!("queen_http_request_duration_seconds_count{{{route}}} 1");
    assert!(!broker.metrics().contains(&timed));
}

#[test]
fn call_without_a_responder_fails() {
    each_setup(|broker| {
        let queue = broker.queue("mistyped");
        let body = body(&queue, json!({"payload": 1, "waitForResponder": false}));
        // On a new broker, the first request is stored and fails later.
        for _ in 0..2 {
            queue.post(REQUEST, &body).assert_error(503, "no_responders");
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
            let mut client = broker.client();
            send(&mut client, &queue, json!({"payload": "x".repeat(300_000)}));
            let request = receive(&queue);
            address(&broker, &request).push(&[json!("y".repeat(300_000))]);
            assert!(buffered_bytes(&broker, "requests") >= 300_000.0);
            leave(client);
            wait_until_ended(&broker, &request);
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
        receive(&queue);
        session.serve(&queue.name, json!({}));
        send(&mut answered, &queue, json!({"payload": 1}));
        let call = session.next_call();
        broker.send_sigterm();
        session.next("reconnect");
        session.send_data([call.reply(2)]);
        assert_eq!(answered.read().expect(200)["payload"], 2);
        drop((answered, session));
        unanswered.read().assert_error(503, "outcome_unknown");
        drop(unanswered);
        assert!(broker.wait_for_exit().success(), "{}", broker.output());
    });
}

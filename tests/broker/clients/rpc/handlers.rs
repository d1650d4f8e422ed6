//! Handlers that fail, never return or close their own service.

use super::*;

#[test]
#[ignore = "needs python, node"]
fn handler_is_cancelled_at_the_deadline_and_frees_its_slot() {
    each_client(json!({}), |client, queue| {
        client.run("serve", &queue.name, 1);
        let left_ms = client.call(request(queue, "deadline")).as_f64().unwrap();
        assert!((60_000.0..=120_001.0).contains(&left_ms), "{left_ms}");
        // On a busy machine, a call can time out before it starts.
        eventually_within(DEADLINE, "a handler starts", || {
            let outcome = client.call(request(queue, "hang").timeout_ms(200));
            outcome == "timeout" && count_events(client, "started") > 0
        });
        assert_eq!(client.call(request(queue, 1)), 1);
        wait_for_events(client, "cancelled", 1);
    });
}

#[test]
#[ignore = "needs python, node"]
fn closing_cancels_handlers_at_its_time_limit() {
    each_client(json!({}), |client, queue| {
        client.run("serve", &queue.name, 1);
        let call = client.start(request(queue, "hang"));
        wait_for_events(client, "started", 1);
        let closing = client.start(command("close", &queue.name, ()).timeout_ms(100));
        client.outcome(closing).unwrap();
        wait_for_events(client, "cancelled", 1);
        assert_eq!(client.wait(call), "worker_lost");
    });
}

#[test]
#[ignore = "needs python, node"]
fn handler_can_close_its_own_service() {
    each_client(json!({}), |client, queue| {
        client.run("serve", &queue.name, 1);
        assert_eq!(client.call(request(queue, "close")), "close");
        client.start(request(queue, "unanswered"));
        wait_for_backlog(queue, 1);
        assert_eq!(echo(queue), "unanswered");
    });
}

#[test]
#[ignore = "needs python, node"]
fn unexpected_errors_are_logged_and_application_errors_are_not() {
    each_client(json!({}), |client, queue| {
        client.run("serve", &queue.name, 1);
        let before = events(client, "log: ").len();
        assert_eq!(client.call(request(queue, "reject"))["handlerCode"], "sold_out");
        for data in ["fail", "panic"] {
            assert_eq!(client.call(request(queue, data)), "handler_error");
        }
        eventually_within(DEADLINE, "both are logged", || {
            events(client, "log: ").len() >= before + 2
        });
        assert!(!events(client, "out of stock").is_empty());
        assert!(events(client, "no tea").is_empty());
    });
}

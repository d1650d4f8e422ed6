//! Requests to all broadcast workers of a queue.

use super::*;

/// Starts a broadcast worker that replies with `label`, or behaves as it says.
pub(super) fn serve(client: &mut Driver, queue: &Queue, label: &str) {
    run_all(client, [command("serveBroadcast", &queue.name, 4).label(label)]);
}

/// Returns the outcome of the call, with its replies sorted.
pub(super) fn gather(client: &mut Driver, call: Command) -> Value {
    let mut outcome = client.call(call);
    outcome["replies"].as_array_mut().unwrap().sort_by_key(Value::to_string);
    outcome
}

fn request_many(queue: &Queue) -> Command {
    command("requestMany", &queue.name, ())
}

pub(super) fn complete(replies: Value) -> Value {
    json!({"replies": replies, "error": null, "missing": null})
}

#[test]
#[ignore = "needs python, node"]
fn call_ends_at_the_last_reply_even_if_a_handler_fails() {
    let broker = broker();
    let queue = broker.queue("workers");
    let mut clients = LANGUAGES.map(|language| connect(language, &broker));
    for (client, label) in clients.iter_mut().zip(["a", "b", "c"]) {
        serve(client, &queue, label);
    }
    for client in &mut clients {
        assert_eq!(gather(client, request_many(&queue)), complete(json!(["a", "b", "c"])));
    }
    serve(&mut clients[0], &queue, "fail");
    for client in &mut clients {
        let replies = json!(["a", "b", "c", {"$error": "out of stock"}]);
        assert_eq!(gather(client, request_many(&queue)), complete(replies));
    }
}

#[test]
#[ignore = "needs python, node"]
fn killed_worker_is_an_error_among_the_replies() {
    each_client(json!({}), |client, queue| {
        let mut killed = connect(Language::Rust, &broker());
        serve(&mut killed, queue, "hang");
        serve(client, queue, "a");
        let tag = client.start(request_many(queue));
        wait_for_events(&mut killed, "started", 1);
        drop(killed);
        let mut outcome = client.wait(tag);
        let replies = outcome["replies"].as_array_mut().unwrap();
        assert_eq!(replies.extract_if(.., |reply| reply["$error"].is_string()).count(), 1);
        assert_eq!(outcome, complete(json!(["a"])));
    });
}

#[test]
#[ignore = "needs python, node"]
fn closed_worker_is_not_waited_for() {
    each_client(json!({}), |client, queue| {
        let mut caller = connect(Language::Rust, &broker());
        serve(&mut caller, queue, "a");
        for op in ["close", "closeClient"] {
            serve(client, queue, "b");
            client.run(op, &queue.name, ());
            // A Rust client closes in the background.
            eventually_within(DEADLINE, "the worker has left", || {
                caller.run("members", &queue.name, ()).as_array().unwrap().len() == 1
            });
            assert_eq!(gather(&mut caller, request_many(queue)), complete(json!(["a"])), "{op}");
        }
    });
}

#[test]
#[ignore = "needs python, node"]
fn calls_in_progress_end_at_the_last_reply_when_a_worker_closes() {
    each_client(json!({}), |client, queue| {
        let mut caller = connect(Language::Rust, &broker());
        serve(&mut caller, queue, "a");
        run_all(client, [command("serveBroadcast", &queue.name, 1).label("block")]);
        let tags = caller.start_all([request_many(queue), request_many(queue)]);
        wait_for_backlog(queue, 1);
        let closing = client.start(command("close", &queue.name, ()));
        assert_eq!(caller.wait(tags[1]), complete(json!(["a"])));
        client.run("release", "", ());
        assert_eq!(caller.wait(tags[0]), complete(json!(["a", "block"])));
        client.outcome(closing).unwrap();
    });
}

#[test]
#[ignore = "needs python, node"]
fn timeout_counts_the_missing_replies() {
    each_client(json!({}), |client, queue| {
        for label in ["a", "hang", "b"] {
            serve(client, queue, label);
        }
        let expected = json!({"replies": ["a", "b"], "error": "timeout", "missing": 1});
        // On a busy machine, the other workers can be late too.
        eventually_within(DEADLINE, "only one reply is missing", || {
            gather(client, request_many(queue).timeout_ms(500)) == expected
        });
    });
}

#[test]
#[ignore = "needs python, node"]
fn replies_arrive_before_the_call_ends_and_abandoning_it_cancels_the_handlers() {
    each_client(json!({}), |client, queue| {
        serve(client, queue, "hang");
        serve(client, queue, "a");
        for _ in 0..2 {
            assert_eq!(client.run("requestFirst", &queue.name, ()), "a");
        }
        // A handler can also be cancelled before it has started.
        eventually_within(DEADLINE, "the handlers are cancelled", || {
            count_events(client, "started") == count_events(client, "cancelled")
        });
    });
}

#[test]
#[ignore = "needs python, node"]
fn only_broadcast_workers_count_and_reply() {
    each_client(json!({}), |client, queue| {
        let mut other = connect(Language::Rust, &broker());
        assert_eq!(client.call(request_many(queue))["error"], "no_responders");
        other.run("subscribe", &queue.name, ());
        client.run("serve", &queue.name, 1);
        assert_eq!(client.call(request_many(queue))["error"], "no_responders");

        serve(&mut other, queue, "a");
        for job in 0..3 {
            let call = command("requestMany", &queue.name, json!({"job": job}));
            assert_eq!(client.call(call), complete(json!(["a"])));
        }
        // Only the ordinary worker gets a plain call, and it got none of the others.
        assert_eq!(client.call(request(queue, json!({"job": 3}))), json!({"job": 3}));
        assert_eq!(events(client, "job "), ["job 3"]);
    });
}

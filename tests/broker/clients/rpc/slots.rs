//! Calls spread over the free slots, and a slot is taken until its handler has really ended.

use super::*;
use crate::support::link::Link;

/// Runs `test` for each way in which a handler can outlast its cancellation. It gets the command
/// that serves the queue with one slot.
fn each_stubborn_worker(test: impl Fn(Language, &Queue, Command) + Sync) {
    use Language::{Node, Python, Rust};
    let broker = broker();
    let workers = [(Rust, true), (Python, true), (Python, false), (Node, false)];
    in_parallel(&workers, |&(language, is_blocking)| {
        let queue = broker.queue("stubborn");
        test(language, &queue, command("serve", &queue.name, 1).blocking(is_blocking));
    });
}

/// Starts a call that ignores its cancellation, and cancels it.
fn cancel_stubborn_call(client: &mut Driver, queue: &Queue) {
    let tag = client.start(request(queue, "stubborn"));
    wait_for_events(client, "started", 1);
    client.run("cancel", "", tag);
    wait_for_events(client, "cancelled", 1);
}

#[test]
#[ignore = "needs python, node"]
fn burst_is_spread_evenly_over_idle_workers() {
    let broker = broker();
    each_language(|language| {
        let queue = broker.queue("burst");
        let mut workers = [(); 4].map(|()| connect(language, &broker));
        for worker in &mut workers {
            worker.run("serve", &queue.name, 64);
        }
        workers[0].start_all((0..64).map(|_| request(&queue, "hang")));
        let mut started = [0; 4];
        eventually_within(DEADLINE, "all calls start", || {
            started = workers.each_mut().map(|worker| count_events(worker, "started"));
            started.iter().sum::<usize>() == 64
        });
        assert_eq!(started, [16; 4], "{language:?}");
    });
}

#[test]
#[ignore = "needs python"]
fn blocking_handlers_run_concurrently_and_do_not_stop_the_client() {
    let broker = broker();
    in_parallel(&[Language::Rust, Language::Python], |&language| {
        let (mut client, queue) = (connect(language, &broker), broker.queue("blocking"));
        // More than the default thread pool of Python has.
        run_all(&mut client, [command("serve", &queue.name, 41).blocking(true)]);
        let tags = client.start_all((0..40).map(|_| request(&queue, "stubborn")));
        wait_for_events(&mut client, "started", 40);
        assert_eq!(client.call(request(&queue, 1)), 1);
        assert_eq!(client.call(request(&queue, "fail")), "handler_error");
        client.run("release", "", ());
        for tag in tags {
            assert_eq!(client.wait(tag), "stubborn");
        }
    });
}

#[test]
#[ignore = "needs python, node"]
fn cancelled_handler_keeps_its_slot_until_it_ends() {
    each_stubborn_worker(|language, queue, serve| {
        let mut client = connect(language, &broker());
        run_all(&mut client, [serve]);
        cancel_stubborn_call(&mut client, queue);
        for tag in client.start_all((0..4).map(|_| request(queue, "stubborn").timeout_ms(100))) {
            client.outcome(tag).unwrap_err();
        }
        let waiting = client.start(request(queue, 1));
        wait_for_backlog(queue, 1);
        assert_eq!(count_events(&mut client, "started"), 1, "{language:?}");
        client.run("release", "", ());
        assert_eq!(client.wait(waiting), 1);
    });
}

#[test]
#[ignore = "needs python, node"]
fn handler_that_outlasts_its_cancellation_is_logged_and_abandoned() {
    each_stubborn_worker(|language, queue, serve| {
        let mut client = connect(language, &broker());
        run_all(&mut client, [serve.abandon_after_ms(50)]);
        cancel_stubborn_call(&mut client, queue);
        assert_eq!(client.call(request(queue, 1)), 1);
        assert_eq!(events(&mut client, "abandon").len(), 1, "{language:?}");

        // The broker has given its number to this call, which its late result must not answer.
        let tag = client.start(request(queue, json!({"job": 2})));
        client.run("release", "", ());
        assert_eq!(client.wait(tag), json!({"job": 2}));
    });
}

#[test]
#[ignore = "needs python, node"]
fn limit_holds_across_a_reconnect() {
    each_stubborn_worker(|language, queue, serve| {
        let link = Link::start();
        link.set_target(broker().address().port());
        let url = format!("http://127.0.0.1:{}", link.port);
        let mut worker = Driver::new(language, json!({"urls": [url]}));
        let mut caller = connect(Language::Rust, &broker());
        run_all(&mut worker, [serve]);
        let first = caller.run("members", &queue.name, ());
        let lost = caller.start(request(queue, "stubborn"));
        wait_for_events(&mut worker, "started", 1);

        link.cut();
        assert_eq!(caller.wait(lost), "worker_lost");
        wait_for_events(&mut worker, "cancelled", 1);
        eventually_within(DEADLINE, "the worker has registered again", || {
            let members = caller.run("members", &queue.name, ());
            members != first && members.as_array().unwrap().len() == 1
        });
        // It stays on the broker, where another worker could take it.
        let waiting = caller.start(request(queue, 1));
        wait_for_backlog(queue, 1);
        assert!(!caller.has_finished(waiting), "{language:?}");
        worker.run("release", "", ());
        assert_eq!(caller.wait(waiting), 1);
    });
}

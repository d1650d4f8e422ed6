//! Callers that give up while some of their calls run and others wait.

use super::*;

/// The broker handles this many cancellations in one step. A caller that leaves cancels its running
/// calls first, so with more, a waiting call could take a freed slot between two steps.
const ONE_BATCH: u64 = 50;

/// `give_up` gets the caller and the tags of its calls, the waiting ones first.
fn assert_all_calls_end(backlog: u64, give_up: impl Fn(&mut Option<Driver>, Vec<u64>) + Sync) {
    let broker = broker();
    each_language(|language| {
        let queue = broker.queue("slow");
        let [mut caller, mut worker] = [(); 2].map(|()| connect(language, &broker));
        worker.run("serve", &queue.name, 2);
        let running = caller.start_all([(); 2].map(|()| request(&queue, "hang")));
        wait_for_events(&mut worker, "started", 2);
        let waiting =
            caller.start_all((0..backlog).map(|job| request(&queue, json!({"job": job}))));
        wait_for_backlog(&queue, backlog);

        let mut caller = Some(caller);
        give_up(&mut caller, [waiting, running].concat());
        wait_for_events(&mut worker, "cancelled", 2);
        assert_eq!(worker.call(request(&queue, "next")), "next");
        assert_eq!(events(&mut worker, "job "), [""; 0], "{language:?}");
    });
}

#[test]
#[ignore = "needs python, node"]
fn cancelling_withdraws_waiting_calls_and_cancels_running_ones() {
    assert_all_calls_end(200, |caller, tags| {
        run_all(caller.as_mut().unwrap(), tags.iter().map(|tag| command("cancel", "", tag)));
    });
}

#[test]
#[ignore = "needs python, node"]
fn closing_the_client_ends_its_calls() {
    assert_all_calls_end(ONE_BATCH, |caller, _| {
        caller.as_mut().unwrap().run("closeClient", "", ());
    });
}

#[test]
#[ignore = "needs python, node"]
fn killing_the_caller_ends_its_calls() {
    assert_all_calls_end(ONE_BATCH, |caller, _| *caller = None);
}

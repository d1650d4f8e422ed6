//! Fixed cases of routing keys and of limits on waiting. `workloads` has those with failing workers.

use std::num::NonZeroU32;

use queen_messaging::types::{CallKind, CallOptions, Instance, RoutingKey};

use super::clients::Clients;
use super::scenarios::{FIRST, QUEUE, on_each_shape, running, serve};

const KEYS: usize = 1_000;

fn call_with(clients: &mut Clients, options: CallOptions, timeout_ms: u32, count: usize) -> usize {
    clients.options = options;
    clients.call(FIRST, QUEUE, CallKind::Single, timeout_ms, count);
    clients.settle();
    clients.calls.len() - 1
}

fn key(number: usize) -> CallOptions {
    CallOptions { routing_key: Some(RoutingKey::new(number.to_string().as_bytes())), ..plain() }
}

fn max_wait(ms: u32) -> CallOptions {
    CallOptions { max_wait_ms: NonZeroU32::new(ms), ..plain() }
}

fn plain() -> CallOptions {
    CallOptions::default()
}

fn finish(clients: &mut Clients, worker: usize) {
    clients.finish_all(worker);
    clients.settle();
}

/// Calls idle workers with each key, and returns those that have run the calls.
fn workers_of(clients: &mut Clients, keys: usize) -> Vec<usize> {
    Vec::from_iter((0..keys).map(|number| {
        let call = call_with(clients, key(number), 10_000, 1);
        let worker = clients.calls[call].runs[0];
        finish(clients, worker);
        worker
    }))
}

fn serve_all(clients: &mut Clients, workers: usize, slots: u32) {
    (0..workers).for_each(|_| _ = serve(clients, slots, None));
}

#[test]
fn join_and_leave_move_only_the_keys_of_that_worker() {
    on_each_shape(|clients| {
        serve_all(clients, 8, 16);
        let before = workers_of(clients, KEYS);
        let newcomer = serve(clients, 16, None);
        let joined = workers_of(clients, KEYS);
        assert!(before.iter().zip(&joined).all(|(old, new)| new == old || *new == newcomer));
        assert!((1..160).contains(&joined.iter().filter(|&&it| it == newcomer).count()));
        clients.unserve(0);
        clients.settle();
        let left = workers_of(clients, KEYS);
        assert!(joined.iter().zip(&left).all(|(old, new)| (new == old) == (*old != 0)));
    });
}

#[test]
fn worker_keeps_its_keys_in_a_new_session() {
    on_each_shape(|clients| {
        let rounds = [0, 4].map(|first| {
            (0..first).for_each(|worker| clients.close(worker));
            for name in ["a", "b", "c", "d"] {
                clients.instance = Some(Instance::new(name));
                serve(clients, 1, None);
            }
            Vec::from_iter(workers_of(clients, 50).into_iter().map(|worker| worker - first))
        });
        assert_eq!(rounds[0], rounds[1]);
    });
}

#[test]
fn calls_of_one_key_stay_within_the_bound() {
    on_each_shape(|clients| {
        serve_all(clients, 8, 256);
        for sent in 1..=200 {
            call_with(clients, key(0), 10_000, 1);
            let loads = running(clients);
            let (least, most) = (loads.iter().min().unwrap(), loads.iter().max().unwrap());
            assert!(*most <= 2 * least + 8 + 1 && (sent > 9 || *most == sent), "{loads:?}");
        }
    });
}

#[test]
fn keyed_call_does_not_wait_for_its_first_choice() {
    on_each_shape(|clients| {
        serve_all(clients, 3, 1);
        let waiting = call_with(clients, key(0), 10_000, 4);
        assert_eq!(running(clients), [1; 3]);
        let last_choice = clients.calls[2].runs[0];
        finish(clients, last_choice);
        assert_eq!(clients.calls[waiting].runs, [last_choice]);
    });
}

#[test]
fn returned_call_goes_to_its_second_choice() {
    for number in 0..4 {
        on_each_shape(|clients| {
            serve_all(clients, 8, 1);
            call_with(clients, key(number), 10_000, 2);
            let [first, second] = [0, 1].map(|call| clients.calls[call].runs[0]);
            [first, second].into_iter().for_each(|worker| finish(clients, worker));
            clients.workers[first].reads_at_once = false;
            let returned = call_with(clients, key(number), 10_000, 1);
            clients.close(first);
            clients.settle();
            assert_eq!(clients.calls[returned].runs, [second]);
        });
    }
}

#[test]
fn deferred_call_keeps_its_key() {
    on_each_shape(|clients| {
        serve_all(clients, 4, 4);
        let expected = workers_of(clients, 2);
        clients.end_user = Some("ada".into());
        // The user's share is eight slots.
        call_with(clients, plain(), 10_000, 8);
        let deferred = [0, 1].map(|number| call_with(clients, key(number), 10_000, 1));
        assert!(deferred.iter().all(|&call| clients.calls[call].runs.is_empty()));
        finish(clients, (0..4).find(|worker| !expected.contains(worker)).unwrap());
        assert_eq!(deferred.map(|call| clients.calls[call].runs[0]), expected[..]);
    });
}

#[test]
fn call_with_a_limit_is_among_the_next_two_to_start() {
    for finished in 0..4 {
        on_each_shape(|clients| {
            let worker = serve(clients, 1, None);
            let run_one = |clients: &mut Clients| {
                clients.wait(100);
                finish(clients, worker);
            };
            call_with(clients, plain(), 30_000, 61 + finished);
            (0..finished).for_each(|_| run_one(clients));
            let urgent = call_with(clients, max_wait(1_000), 60_000, 1);
            (0..2).for_each(|_| run_one(clients));
            assert_eq!(clients.calls[urgent].runs, [worker]);
        });
    }
}

#[test]
fn expired_limit_fails_only_its_call_and_keeps_the_order() {
    on_each_shape(|clients| {
        let worker = serve(clients, 1, None);
        let started = call_with(clients, max_wait(1), 60_000, 1);
        call_with(clients, plain(), 60_000, 2);
        let limited = call_with(clients, max_wait(1_000), 60_000, 1);
        clients.wait(900);
        assert_eq!(clients.calls[limited].code(), "");
        clients.wait(150);
        assert_eq!(clients.calls[limited].code(), "service_overloaded");
        finish(clients, worker);
        assert_eq!(clients.calls[started].code(), "reply");
        let runs = Vec::from_iter(clients.calls.iter().map(|call| call.runs.len()));
        assert_eq!(runs, [1, 1, 0, 0]);
    });
}

#[test]
fn limit_also_ends_calls_that_are_deferred_returned_or_without_a_worker() {
    on_each_shape(|clients| {
        clients.options = max_wait(100);
        clients.call_over_http(FIRST, "unserved", 60_000, true);
        let frozen = serve(clients, 2, None);
        clients.workers[frozen].reads_at_once = false;
        clients.end_user = Some("ada".into());
        call_with(clients, max_wait(100), 60_000, 2);
        clients.wait(200);
        assert_eq!(clients.count("service_overloaded"), 2);
        let idle = serve(clients, 2, None);
        clients.close(frozen);
        clients.settle();
        assert_eq!((clients.count("service_overloaded"), running(clients)[idle]), (3, 0));
    });
}

#[test]
fn http_call_is_not_repeated_after_its_limit() {
    on_each_shape(|clients| {
        if clients.cluster.brokers.len() == 1 {
            return;
        }
        clients.cluster.remove_owner(FIRST.broker);
        [[0, 1], [0, 2]].into_iter().for_each(|brokers| clients.cluster.cut(brokers));
        while clients.cluster.notice_break() {}
        clients.options = max_wait(100);
        clients.call_over_http(FIRST, QUEUE, 60_000, true);
        clients.wait(200);
        assert_eq!(clients.calls[0].code(), "service_overloaded");
    });
}

//! The options and the administration of a queue apply to its waiting calls.

use super::*;
use crate::support::queue::numbers;

scenarios! {
    full_queue_rejects_calls,
    calls_and_messages_each_have_the_whole_capacity,
    oldest_call_is_dropped_for_a_new_one,
    ttl_limits_the_wait_but_not_the_handler,
    reset_and_deletion_drop_only_the_waiting_calls,
}

fn full_queue_rejects_calls(service: &Service<'_>) {
    let queue = &service.queue;
    queue.configure(json!({"maxLength": 2, "maxBytes": 100}));
    let mut worker = service.worker(1);
    let mut caller = service.caller();
    let of_size = |bytes| service.call(0).with_bytes(vec![0; bytes]);
    // Even with a free slot, because the outcome must not depend on the load.
    assert_eq!(caller.request(of_size(99).with_headers("{}")).name, "queue_full");
    let ids = caller.call_all([100, 60, 41, 40, 0].map(of_size));
    expect_failures(&mut caller, &[ids[2], ids[4]], 429, "queue_full");
    assert_eq!(queue.waiting_calls(), Some(2));
    for id in [ids[0], ids[1], ids[3]] {
        worker.echo();
        assert_eq!(caller.outcome(id).kind, REPLY);
    }
    // A reply can reach the caller before the queue's shard has freed the slot.
    caller.call(of_size(100));
    worker.next_call();
    caller.call_all([60, 40].map(of_size));
    service.wait_for_backlog(2);
}

fn calls_and_messages_each_have_the_whole_capacity(service: &Service<'_>) {
    let queue = &service.queue;
    queue.configure(json!({"maxLength": 2, "maxBytes": 2}));
    queue.push(&numbers(0..2));
    let mut caller = service.caller();
    let ids = caller.call_all(service.calls(3).map(|call| call.with_flags(WAIT)));
    expect_failures(&mut caller, &ids[2..], 429, "queue_full");
    caller.assert_idle();
    assert_eq!(queue.pop_payloads("batch=9&autoAck=true"), numbers(0..2));
    queue.push(&numbers(2..4));
    queue.try_push(None, &numbers(4..5)).assert_error(429, "queue_full");
    assert_eq!((queue.held(), queue.waiting_calls()), ((2, 2), Some(2)));
}

fn oldest_call_is_dropped_for_a_new_one(service: &Service<'_>) {
    let queue = &service.queue;
    queue.configure(json!({"maxLength": 2, "policy": "dropOldest"}));
    let mut worker = service.worker(1);
    let mut caller = service.caller();
    let ids = caller.call_all(service.calls(5));
    expect_failures(&mut caller, &ids[1..3], 503, "call_dropped");
    // Messages evict only each other.
    (0..3).for_each(|number| queue.push(&[json!(number)]));
    assert_eq!(queue.pop_payloads("batch=9"), [1, 2]);
    for number in [0, 3, 4] {
        worker.echo();
        assert_eq!(caller.reply(ids[number]), number);
    }
}

fn ttl_limits_the_wait_but_not_the_handler(service: &Service<'_>) {
    service.queue.configure(json!({"ttlSeconds": 1}));
    let mut worker = service.worker(1);
    let mut caller = service.caller();
    let ids = caller.call_all(service.calls(3));
    expect_failures(&mut caller, &ids[1..], 503, "call_dropped");
    worker.echo();
    assert_eq!(caller.reply(ids[0]), 0);
    service.assert_idle(&mut worker);
}

fn reset_and_deletion_drop_only_the_waiting_calls(service: &Service<'_>) {
    let reset = |queue: &Queue| assert_eq!(queue.reset(), 0);
    let delete = |queue: &Queue| assert!(queue.delete().0);
    let mut worker = service.worker(1);
    let mut caller = service.caller();
    for clear in [reset, delete, delete, reset] {
        let ids = caller.call_all(service.calls(3));
        let running = worker.next_call();
        let mut over_http = service.http_call(json!({"payload": 1}));
        service.wait_for_backlog(3);
        clear(&service.queue);
        expect_failures(&mut caller, &ids[1..], 503, "call_dropped");
        over_http.read().assert_error(503, "call_dropped");
        let next = caller.call(service.call(1));
        service.wait_for_backlog(1);
        service.assert_idle(&mut worker);
        worker.send_data([running.echo()]);
        worker.echo();
        assert_eq!([caller.reply(ids[0]), caller.reply(next)], [0, 1]);
    }
}

fn pause_fails_only_the_waiting_calls(
    service: &Service<'_>,
    broker: &Broker,
    wait_for_peers: impl Fn(),
) {
    let enable = |enabled| {
        let switch = "/api/v1/system/ephemeral";
        broker.plain_client().post(switch, &json!({"enabled": enabled})).expect(200);
        wait_for_peers();
    };
    let mut worker = service.worker(1);
    let mut caller = service.caller();
    let ids = caller.call_all(service.calls(3));
    service.wait_for_backlog(2);
    enable(false);
    expect_failures(&mut caller, &ids[1..], 503, "ephemeral_disabled");
    let error = caller.request(service.call(0)).expect_failure(503, "ephemeral_disabled");
    assert_eq!(error["retryAfter"], 1);
    worker.echo();
    assert_eq!(caller.reply(ids[0]), 0);
    enable(true);
    service.assert_serves(&mut caller, &mut worker);
}

#[test]
fn pause_applies_on_one_broker() {
    let broker = BrokerBuilder::any().start();
    pause_fails_only_the_waiting_calls(&Service::on(&broker), &broker, || ());
}

#[test]
fn pause_applies_through_other_brokers() {
    let cluster = Cluster::<3>::start().connected();
    let service = Service::at(&cluster, [1, 2, 3]);
    pause_fails_only_the_waiting_calls(&service, &cluster.brokers[0], || {
        cluster.wait_for_propagation();
    });
}

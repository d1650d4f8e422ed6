//! When a call fails with `no_responders`. The cases of a test share its waits, which take seconds.

use std::time::{Duration, Instant};

use super::*;

const GRACE: Duration = Duration::from_secs(5);

/// Whether a call is accepted. It is then shed or times out.
fn is_live(service: &Service<'_>, caller: &mut Session) -> bool {
    let failure = caller.request(service.call(0).with_timeout_ms(300));
    let is_live = matches!(&*failure.name, "service_overloaded" | "timeout");
    assert!(is_live || failure.name == "no_responders", "{failure:?}");
    is_live
}

/// Waits for `no_responders`.
#[track_caller]
fn wait_until_dead(service: &Service<'_>, caller: &mut Session) {
    eventually("the service has no worker", || !is_live(service, caller));
}

fn calls_fail_without_a_worker<'a>(started: Instant, new_service: impl Fn() -> Service<'a>) {
    let [unused, typo, later, busy, closed, frozen, polled, parked, observed] =
        [(); 9].map(|()| new_service());
    let mut caller = unused.caller();
    let waits = caller.call(later.call("waits").with_flags(WAIT));
    for service in [&frozen, &polled] {
        service.queue.configure(json!({"leaseSeconds": 600}));
    }
    polled.queue.pop("");
    let mut frozen_worker = frozen.workers.session();
    frozen_worker.serve(&frozen.queue.name, json!({}));
    let held = caller.call(frozen.call(0));
    frozen_worker.next_call();
    let mut pop = parked.workers.plain_client();
    pop.send("GET", &parked.queue.pop_target("wait=true&timeout=100000"), None);
    busy.queue.configure(json!({"queueExpiresMs": 1_000}));
    let mut observer = observed.worker_with(json!({"broadcast": "b"}));
    observer.subscribe(&observed.queue.name, json!({"credit": 1}));
    let is_busy = json!({"busy": 1});
    let mut others = [closed.worker_with(is_busy.clone()), busy.worker_with(is_busy), observer];

    wait_until_dead(&unused, &mut caller);
    assert!(started.elapsed() >= GRACE);
    let backlog = caller.call_all(closed.calls(3));
    let also_waits = caller.call(closed.call("also waits").with_flags(WAIT));
    let closed_at = Instant::now();
    others[0].unserve(WORKER);
    wait_until_dead(&closed, &mut caller);
    assert!(closed_at.elapsed() >= GRACE);
    expect_failures(&mut caller, &backlog, 503, "no_responders");

    for service in [&typo, &observed, &polled, &parked] {
        assert!(!is_live(service, &mut caller), "{}", service.queue.name);
    }
    assert_eq!(typo.queue.row(), None);
    // The broker closes the frozen worker's session after 11 s.
    caller.outcome(held).expect_failure(502, "worker_lost");
    let expired = new_service();
    expired.worker(1).close();
    wait_until_dead(&expired, &mut caller);
    for service in [&busy, &frozen] {
        assert!(is_live(service, &mut caller), "{}", service.queue.depth());
    }
    for (service, id, payload) in [(&later, waits, "waits"), (&closed, also_waits, "also waits")] {
        service.worker(1).echo();
        assert_eq!(caller.reply(id), payload);
    }
    caller.assert_idle();
}

#[test]
fn on_one_broker() {
    let started = Instant::now();
    let broker = BrokerBuilder::any().set("QUEEN_EPHEMERAL_IMPLICIT_IDLE_S", 1).start();
    calls_fail_without_a_worker(started, || Service::on(&broker));
}

#[test]
#[ignore = "slow"]
fn through_other_brokers() {
    let started = Instant::now();
    let cluster = Cluster::<3>::start().connected();
    calls_fail_without_a_worker(started, || Service::at(&cluster, [1, 2, 3]));
}

//! Labels, and the listing of a queue's members.

use rustix::process::Signal;
use serde_json::{Value, json};

use crate::support::data_dir::signal;
use crate::support::queue::name_with_owners;
use crate::support::session::topics::subscribe_frame;
use crate::support::session::with;
use crate::support::{Broker, BrokerBuilder, Cluster, Database, Session, each_setup, eventually};

fn path(queue: &str, query: &str) -> String {
    format!("/api/v1/ephemeral/queues/{queue}/members?{query}")
}

/// Returns the members on all pages. `fetch` gets the cursor, which is empty at first.
fn all_pages(mut fetch: impl FnMut(&str) -> Value) -> Vec<Value> {
    let mut members = Vec::new();
    let mut after = String::new();
    loop {
        let mut page = fetch(&after);
        members.append(page["members"].as_array_mut().expect("members"));
        match page["next"].as_str() {
            Some(next) => after = next.to_owned(),
            None => return members,
        }
    }
}

#[track_caller]
fn members(broker: &Broker, queue: &str) -> Vec<Value> {
    let target = |after: &str| path(queue, &format!("limit=1000&after={after}"));
    all_pages(|after| broker.client().get(&target(after)).expect(200))
}

/// Returns the labels, which must be numbers, in ascending order.
fn labels(members: &[Value]) -> Vec<u64> {
    let mut labels = Vec::from_iter(members.iter().map(|member| member["label"].as_u64().unwrap()));
    labels.sort_unstable();
    labels
}

/// A frame that adds a worker or a subscriber, depending on `number`.
fn member_frame(queue: &str, number: u64, label: impl Into<Value>) -> Value {
    let worker = json!({"op": "serve", "queue": queue, "slots": 1});
    let frame = if number.is_multiple_of(2) { worker } else { subscribe_frame(queue) };
    with(frame, json!({"id": number + 1, "label": label.into()}))
}

/// Adds a worker and a subscriber with the same label.
fn join(broker: &Broker, queue: &str, label: u64) -> Session {
    let mut session = broker.session();
    for number in 0..2 {
        session.expect(200, member_frame(queue, number, label));
    }
    session
}

/// A JSON string of `bytes` bytes.
fn label_of(bytes: usize) -> String {
    "x".repeat(bytes - 2)
}

/// Joins in each way through `broker`, and lists the members through each of `readers`.
fn assert_lists_each_kind(broker: &Broker, queue: &str, readers: &[&Broker]) {
    let mut session = broker.session();
    let worker = json!({"op": "serve", "queue": queue, "slots": 1});
    let cases = [
        (worker.clone(), json!(null), "worker"),
        (worker.clone(), json!([1, "é\""]), "worker"),
        (subscribe_frame(queue), json!({"user": "ada"}), "subscriber"),
        (with(worker, json!({"broadcast": "secret"})), json!(2), "broadcastWorker"),
    ];
    for (index, (frame, label, kind)) in cases.into_iter().enumerate() {
        session.expect(200, with(frame, json!({"label": label})));
        let listed = members(broker, queue);
        assert_eq!(listed.len(), index + 1);
        let member = listed.iter().find(|member| member["label"] == label).unwrap();
        let id = member["id"].as_str();
        assert_eq!(*member, json!({"id": id, "kind": kind, "label": label, "subject": null}));
    }
    for reader in readers {
        let mut other = reader.session();
        let paged = all_pages(|after| {
            let frame = json!({"op": "members", "queue": queue, "after": after, "limit": 3});
            let page = other.expect(200, frame);
            assert!(page["members"].as_array().unwrap().len() <= 3);
            page
        });
        assert_eq!(paged.len(), 4);
        assert_eq!(paged, members(reader, queue));
    }
}

#[test]
fn members_are_listed_with_their_kind_and_label() {
    each_setup(|broker| {
        let queue = broker.queue("members");
        let page = broker.client().get(&path(&queue.name, "")).expect(200);
        assert_eq!(
            page,
            json!({"queue": queue.name, "waitingCalls": 0, "members": [], "next": null})
        );
        queue.try_depth("").expect(404);
        queue.pop_payloads("group=http");
        assert_lists_each_kind(broker, &queue.name, &[broker]);
    });
}

#[test]
fn pages_skip_no_member_when_others_leave() {
    let broker = BrokerBuilder::any().start();
    let mut session = broker.session();
    for label in 0..1_001 {
        session.expect(200, member_frame("q", label, label));
    }
    let page = |query: &str| broker.client().get(&path("q", query)).expect(200);
    assert_eq!(page("limit=5000")["members"].as_array().unwrap().len(), 1_000);
    assert_eq!(page("")["members"].as_array().unwrap().len(), 100);
    let listed = all_pages(|after| {
        let page = page(&format!("after={after}"));
        for label in labels(page["members"].as_array().unwrap()) {
            let op = if label.is_multiple_of(2) { "unserve" } else { "unsubscribe" };
            session.expect(200, json!({"op": op, "member": label + 1}));
        }
        page
    });
    assert_eq!(labels(&listed), Vec::from_iter(0..1_001));
}

#[test]
fn invalid_labels_and_cursors_are_rejected() {
    let broker = BrokerBuilder::any().start();
    let mut session = broker.session();
    session.subscribe("q", json!({"label": label_of(1_024)}));
    for frame in [
        member_frame("q", 0, label_of(1_025)),
        member_frame("q", 1, label_of(1_025)),
        with(subscribe_frame("q"), json!({"member": "0000000000000001"})),
        json!({"op": "members", "queue": "q", "after": "x"}),
        json!({"op": "members", "queue": "q", "limit": -1}),
        json!({"op": "members"}),
    ] {
        session.expect_error(400, "ephemeral_bad_request", frame);
    }
    for query in ["after=x", "limit=x"] {
        broker.client().get(&path("q", query)).assert_error(400, "ephemeral_bad_request");
    }
    assert_eq!(members(&broker, "q").len(), 1);
}

#[test]
fn id_of_a_member_gives_no_control_over_it() {
    let broker = BrokerBuilder::any().start();
    let mut victim = broker.session();
    let subscriber = victim.subscribe("q", json!({"credit": 1}));
    let listed = members(&broker, "q");
    let id = listed[0]["id"].as_str().unwrap();

    let mut other = broker.session();
    other.expect(400, with(subscribe_frame("q"), json!({"subscriber": id})));
    other.subscribe("q", json!({"id": subscriber}));
    other.unsubscribe(subscriber);
    other.unsubscribe(subscriber);
    let queue = broker.queue_named("q");
    queue.pop(&format!("group={id}"));
    super::scenarios::delete_group(&queue, id);

    other.publish("q", 1);
    assert_eq!(victim.payloads(subscriber, 1), [1]);
    victim.assert_idle();
    assert_eq!(members(&broker, "q"), listed);
}

#[test]
#[ignore = "slow"]
fn member_disappears_when_its_client_ends_or_freezes() {
    let cluster = Cluster::<2>::start();
    let brokers = cluster.brokers;
    let queue = &name_with_owners(2, 1, 2);
    let _frozen = [join(&brokers[0], queue, 0), join(&brokers[1], queue, 1)];
    let has_left = |label| !labels(&members(&brokers[0], queue)).contains(&label);
    for broker in &brokers {
        join(broker, queue, 2).close();
        eventually("the closed member has left", || has_left(2));
        join(broker, queue, 3).reset();
        eventually("the killed member has left", || has_left(3));
    }
    let mut live = join(&brokers[0], queue, 4);
    eventually("the frozen members have left", || {
        live.ping();
        labels(&members(&brokers[0], queue)) == [4, 4]
    });
}

#[test]
fn member_disappears_when_its_broker_freezes_or_is_killed() {
    let cluster = Cluster::start();
    let [owner, frozen, killed] = cluster.brokers;
    let queue = &name_with_owners(1, 2, 3);
    let mut live = join(&owner, queue, 0);
    let _sessions = [join(&frozen, queue, 1), join(&killed, queue, 2)];
    assert_eq!(labels(&members(&owner, queue)), [0, 0, 1, 1, 2, 2]);
    let mut wait_for = |expected: &[u64]| {
        eventually("the member has left", || {
            live.ping();
            labels(&members(&owner, queue)) == expected
        });
    };
    killed.kill();
    wait_for(&[0, 0, 1, 1]);
    frozen.while_stopped(|| wait_for(&[0, 0]));
}

#[test]
fn members_are_listed_through_any_broker_and_follow_their_queue() {
    let cluster = Cluster::start();
    let [first, second] = cluster.brokers;
    let queue = &name_with_owners(2, 1, 2);
    assert_lists_each_kind(&first, queue, &[&first, &second]);
    eventually("the members have left", || members(&first, queue).is_empty());

    let mut session = join(&first, queue, 7);
    let before = members(&first, queue);
    second.terminate();
    eventually("the new owner has the same members", || {
        session.ping();
        first.client().get(&path(queue, "")).json()["members"] == json!(before)
    });
}

#[test]
#[ignore = "slow"]
fn label_is_rejected_when_the_owner_has_no_memory() {
    let cluster = Cluster::start_on(Database::create(), |index, builder| match index {
        0 => builder.start(),
        _ => builder.set("QUEEN_MESSAGING_MAX_BYTES", 8 << 20).start(),
    });
    let [first, owner] = cluster.brokers;
    let queue = &name_with_owners(2, 1, 2);
    let member = |number| member_frame(queue, number, label_of(1_024));
    let mut session = first.session();
    let mut count = 0;
    for first_number in [0, 1] {
        let mut results = (first_number..16_384).step_by(2).map(|it| session.execute(member(it)));
        let rejected = results.find(|result| result["status"] != 200).expect("a rejection");
        assert_eq!(rejected["status"], 503, "{rejected}");
        assert!(rejected["error"].as_str().unwrap().contains("QUEEN_MESSAGING_MAX_BYTES"));
        count += (rejected["id"].as_u64().unwrap() as usize - 1) / 2;
    }
    assert_eq!(members(&owner, queue).len(), count);
    session.close();
    let mut other = first.session();
    for number in [0, 1] {
        eventually("the memory is free again", || other.execute(member(number))["status"] == 200);
    }
}

#[test]
fn stopping_broker_without_peers_lists_members() {
    let broker = BrokerBuilder::any().start();
    let _session = broker.session();
    signal(broker.pid(), Signal::TERM);
    eventually("the broker is stopping", || broker.plain_client().get("/health").status == 503);
    broker.plain_client().get("/api/v1/ephemeral/queues/s/members").expect(200);
}

//! Labels, and the listing of a queue's members.

use serde_json::{Value, json};

use crate::catalog::fixtures::{broker_on, database, wait_until_connected};
use crate::support::queue::name_with_owners;
use crate::support::{Broker, BrokerBuilder, Database, Session, each_setup, eventually};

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

fn join(broker: &Broker, queue: &str, label: u64) -> Session {
    let mut session = broker.session();
    session.subscribe(queue, json!({"subscriber": format!("s{label}"), "label": label}));
    session
}

/// A JSON string of `bytes` bytes.
fn label_of(bytes: usize) -> String {
    "x".repeat(bytes - 2)
}

/// Starts the brokers in order, so that their member numbers count from 1.
fn cluster<const COUNT: usize>(builders: [BrokerBuilder; COUNT]) -> [Broker; COUNT] {
    let brokers = builders.map(|builder| {
        let broker = builder.start();
        wait_until_connected(&broker);
        broker
    });
    brokers.iter().for_each(|broker| broker.wait_for_members(COUNT));
    brokers
}

fn cluster_on<const COUNT: usize>(database: &Database) -> [Broker; COUNT] {
    cluster([(); COUNT].map(|()| broker_on(database)))
}

/// Subscribes in each way through `broker`, and lists the members through each of `readers`.
fn assert_lists_each_kind(broker: &Broker, queue: &str, readers: &[&Broker]) {
    let mut session = broker.session();
    let cases = [
        (json!({}), "worker", None),
        (json!({"group": "g", "partition": "p", "label": [1, "é\""]}), "worker", Some("g")),
        (json!({"subscriber": "s", "label": {"user": "ada"}}), "subscriber", Some("s")),
        (json!({"subscriber": "b", "responder": true}), "broadcastWorker", Some("b")),
    ];
    for (index, (fields, kind, group)) in cases.into_iter().enumerate() {
        session.subscribe(queue, fields.clone());
        let listed = members(broker, queue);
        assert_eq!(listed.len(), index + 1);
        let member = listed.iter().find(|member| member["group"] == json!(group)).unwrap();
        let id = member["id"].as_str().unwrap();
        assert!(!session.reply_to.contains(id));
        assert_eq!(
            *member,
            json!({"id": id, "kind": kind, "group": group, "label": fields["label"]})
        );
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
fn subscriptions_are_listed_with_their_kind_and_label() {
    each_setup(|broker| {
        let queue = broker.queue("members");
        let page = broker.client().get(&path(&queue.name, "")).expect(200);
        assert_eq!(page, json!({"queue": queue.name, "members": [], "next": null}));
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
        session.subscribe("q", json!({"id": label, "label": label}));
    }
    let page = |query: &str| broker.client().get(&path("q", query)).expect(200);
    assert_eq!(page("limit=5000")["members"].as_array().unwrap().len(), 1_000);
    assert_eq!(page("")["members"].as_array().unwrap().len(), 100);
    let listed = all_pages(|after| {
        let page = page(&format!("after={after}"));
        for label in labels(page["members"].as_array().unwrap()) {
            session.unsubscribe(label);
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
        json!({"op": "subscribe", "queue": "q", "label": label_of(1_025)}),
        json!({"op": "subscribe", "queue": "q", "member": "0000000000000001"}),
        json!({"op": "members", "queue": "q", "after": "x"}),
        json!({"op": "members", "queue": "q", "limit": -1}),
        json!({"op": "members", "queue": session.reply_to}),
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
fn member_disappears_when_its_client_ends_or_freezes() {
    let database = database();
    let brokers: [Broker; 2] = cluster_on(&database);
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
        labels(&members(&brokers[0], queue)) == [4]
    });
}

#[test]
fn member_disappears_when_its_broker_freezes_or_is_killed() {
    let database = database();
    let [owner, frozen, killed] = cluster_on(&database);
    let queue = &name_with_owners(1, 2, 3);
    let mut live = join(&owner, queue, 0);
    let _sessions = [join(&frozen, queue, 1), join(&killed, queue, 2)];
    assert_eq!(labels(&members(&owner, queue)), [0, 1, 2]);
    let mut wait_for = |expected: &[u64]| {
        eventually("the member has left", || {
            live.ping();
            labels(&members(&owner, queue)) == expected
        });
    };
    killed.kill();
    wait_for(&[0, 1]);
    frozen.while_stopped(|| wait_for(&[0]));
}

#[test]
fn members_are_listed_through_any_broker_and_follow_their_queue() {
    let database = database();
    let [first, second] = cluster_on(&database);
    let queue = &name_with_owners(2, 1, 2);
    assert_lists_each_kind(&first, queue, &[&first, &second]);
    eventually("the members have left", || members(&first, queue).is_empty());

    let mut session = join(&first, queue, 7);
    session.subscribe(queue, json!({"label": 8}));
    let before = members(&first, queue);
    second.terminate();
    eventually("the new owner has the same members", || {
        session.ping();
        first.client().get(&path(queue, "")).json()["members"] == json!(before)
    });
}

#[test]
fn label_is_rejected_when_the_owner_has_no_memory() {
    let database = database();
    let small = broker_on(&database).set("QUEEN_EPHEMERAL_MAX_BYTES", 8 << 20);
    let [first, owner] = cluster([broker_on(&database), small]);
    let queue = &name_with_owners(2, 1, 2);
    let subscribe =
        |id: usize| json!({"op": "subscribe", "id": id, "queue": queue, "label": label_of(1_024)});
    let mut session = first.session();
    let mut results = (0..8_192).map(|id| session.call(subscribe(id)));
    let rejected = results.find(|result| result["status"] != 200).expect("a rejection");
    assert_eq!(rejected["status"], 503, "{rejected}");
    assert!(rejected["error"].as_str().unwrap().contains("QUEEN_EPHEMERAL_MAX_BYTES"));
    assert_eq!(rejected["id"], members(&owner, queue).len());
    session.close();
    let mut other = first.session();
    eventually("the memory is free again", || other.call(subscribe(0))["status"] == 200);
}

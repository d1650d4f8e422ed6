//! Clients that watch the members of a queue.

use std::collections::BTreeMap;

use serde_json::{Value, json};

use super::scenarios::*;
use crate::support::queue::name_with_owners;
use crate::support::session::topics::Event;
use crate::support::{Broker, Database, Queue, Session, eventually, wait_until_formed};

scenarios! {
    watcher_gets_each_join_and_leave,
    watcher_that_falls_behind_gets_a_gap,
}

/// Keeps a list of members in the way that `docs/reference/sessions.md` describes.
struct Watcher<'a> {
    session: Session,
    id: u32,
    queue: &'a str,
    /// By id.
    members: BTreeMap<String, Value>,
    gaps: usize,
}

impl<'a> Watcher<'a> {
    fn start(broker: &Broker, queue: &'a str, credit: u32) -> Watcher<'a> {
        let mut session = broker.session();
        let id = session.watch(queue, credit);
        let mut watcher = Watcher { session, id, queue, members: BTreeMap::new(), gaps: 0 };
        watcher.list();
        watcher
    }

    fn list(&mut self) {
        let mut page = Value::Null;
        eventually("the members are listed", || {
            page = self.session.execute(json!({"op": "members", "queue": self.queue}));
            page["status"] == 200
        });
        self.members.clear();
        page["members"].as_array().unwrap().iter().for_each(|member| self.add(member));
    }

    fn add(&mut self, member: &Value) {
        self.members.insert(member["id"].as_str().unwrap().to_owned(), member.clone());
    }

    fn apply_next(&mut self) {
        match self.session.next_event(self.id) {
            Event::Gap => {
                self.gaps += 1;
                self.list();
            }
            Event::Message(change) => match change["left"].as_str() {
                Some(id) => _ = self.members.remove(id),
                None => self.add(&change["joined"]),
            },
        }
    }

    /// Applies events until the members have these labels, which are in ascending order.
    fn wait_for(&mut self, expected: &[u64]) {
        loop {
            let labels = self.members.values().map(|member| member["label"].as_u64().unwrap());
            let mut labels = Vec::from_iter(labels);
            labels.sort_unstable();
            if labels == expected {
                return;
            }
            self.apply_next();
        }
    }
}

fn subscriber(broker: &Broker, queue: &str, label: u64) -> Session {
    let mut session = broker.session();
    session.subscribe(queue, json!({"id": 1, "label": label}));
    session
}

fn watcher_gets_each_join_and_leave(broker: &Broker, queue: &Queue) {
    let early = subscriber(broker, &queue.name, 0);
    let mut watchers = [(); 2].map(|()| Watcher::start(broker, &queue.name, 99));
    let mut expect = |labels: &[u64]| watchers.iter_mut().for_each(|it| it.wait_for(labels));
    expect(&[0]);
    let mut other = subscriber(broker, &queue.name, 1);
    let worker = other.serve(&queue.name, json!({"label": 2}));
    other.serve(&queue.name, json!({"label": 3, "broadcast": "secret"}));
    expect(&[0, 1, 2, 3]);
    // None of these concerns the members.
    publish(queue, &["message"]);
    queue.reset();
    queue.delete();
    other.unserve(worker);
    expect(&[0, 1, 3]);
    other.unsubscribe(1);
    early.close();
    expect(&[3]);

    let announced = watchers[0].members.clone();
    watchers[0].list();
    assert_eq!(announced, watchers[0].members);
    other.reset();
    for mut watcher in watchers {
        watcher.wait_for(&[]);
        watcher.session.assert_idle();
        assert_eq!(watcher.gaps, 0);
    }
}

fn watcher_that_falls_behind_gets_a_gap(broker: &Broker, queue: &Queue) {
    queue.configure(json!({"maxLength": 2}));
    let mut watcher = Watcher::start(broker, &queue.name, 0);
    let _members = [0, 1, 2].map(|label| subscriber(broker, &queue.name, label));
    watcher.wait_for(&[0, 1, 2]);
    assert_eq!(watcher.gaps, 1);
}

#[test]
fn watcher_follows_a_move_and_the_loss_of_a_broker() {
    let database = Database::create();
    let first = join(&database);
    let queue = &name_with_owners(2, 1, 2);
    let mut watcher = Watcher::start(&first, queue, 99);
    let mut staying = subscriber(&first, queue, 0);
    watcher.wait_for(&[0]);

    let second = join(&database);
    wait_until_formed(&[&first, &second]);
    staying.ping();
    let _lost = subscriber(&second, queue, 1);
    watcher.wait_for(&[0, 1]);
    assert!(watcher.gaps > 0);

    second.kill();
    eventually("the broker is evicted", || {
        staying.ping();
        watcher.session.ping();
        first.cluster_brokers().len() == 1
    });
    watcher.wait_for(&[0]);
    let _late = subscriber(&first, queue, 2);
    watcher.wait_for(&[0, 2]);
}

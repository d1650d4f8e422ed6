//! Pops with `gaps=true`, which report that their group may have missed a message.

use serde_json::{Value, json};

use super::UNTIL_WOKEN;
use crate::durable::fixture::WAIT_TIMEOUT;
use crate::support::link::Link;
use crate::support::queue::{name_with_owners, numbers, payloads};
use crate::support::{
    Broker, BrokerBuilder, Cluster, Database, Message, ParkedPop, Queue, Response, each_setup,
    eventually_within,
};

const WHOLE_QUEUE: &str = "group=g&autoAck=true&batch=10&gaps=true";
const ONE_PARTITION: &str = "group=g&autoAck=true&batch=10&gaps=true&partition=p";

/// Returns whether the response has a gap, and its payloads.
#[track_caller]
fn parse(response: &Response) -> (bool, Vec<Value>) {
    let body = response.expect(200);
    assert!(body.get("gap").is_none() || body["gap"] == true, "{body}");
    (body["gap"] == true, payloads(&Message::all(response)))
}

#[track_caller]
fn pop(queue: &Queue, query: &str) -> (bool, Vec<Value>) {
    parse(&queue.get(&queue.pop_target(query)))
}

/// Takes the first gap, and parks a pop that outlasts the client's read timeout.
#[track_caller]
fn subscribe(broker: &Broker, queue: &Queue, query: &str) -> ParkedPop {
    assert_eq!(pop(queue, query), (true, vec![]));
    queue.park(broker.client(), &format!("{query}&timeout=300000"))
}

#[test]
fn first_pop_returns_a_gap_at_once_and_later_ones_have_none() {
    each_setup(|broker| {
        for query in [WHOLE_QUEUE, ONE_PARTITION] {
            let queue = broker.queue("first-gap");
            let waiting = format!("{query}&{UNTIL_WOKEN}");
            let first = queue.get(&queue.pop_target(&waiting)).expect(200);
            assert_eq!(first, json!({"queue": queue.name, "messages": [], "gap": true}));
            assert_eq!(pop(&queue, query), (false, vec![]));
            queue.push_to("p", &numbers(0..2));
            assert_eq!(pop(&queue, &waiting), (false, numbers(0..2)));
        }
    });
}

#[test]
fn gap_is_kept_for_a_pop_that_asks() {
    each_setup(|broker| {
        let queue = broker.queue("unasked-gap");
        pop(&queue, WHOLE_QUEUE);
        queue.reset();
        for query in ["group=g", "group=g&gaps=false"] {
            let body = queue.get(&queue.pop_target(query)).expect(200);
            assert_eq!(body, json!({"queue": queue.name, "messages": []}));
        }
        let body = queue.get(&queue.pop_target("group=g&gaps=maybe")).expect(400);
        assert!(body["error"].as_str().unwrap().contains("gaps must be true or false"), "{body}");
        assert_eq!(pop(&queue, WHOLE_QUEUE), (true, vec![]));
    });
}

#[test]
fn reset_and_delete_wake_a_parked_pop() {
    each_setup(|broker| {
        for query in [WHOLE_QUEUE, ONE_PARTITION] {
            let [reset, deleted] = ["reset-gap", "delete-gap"].map(|name| broker.queue(name));
            let parked = [&reset, &deleted].map(|queue| subscribe(broker, queue, query));
            reset.reset();
            deleted.delete();
            for mut waiting in parked {
                assert_eq!(parse(&waiting.response()), (true, vec![]), "{query}");
            }
        }
    });
}

#[test]
fn eviction_gives_one_gap_to_the_group_that_is_behind() {
    each_setup(|broker| {
        for slow in [WHOLE_QUEUE, ONE_PARTITION] {
            let fast = slow.replace("group=g", "group=fast");
            let queue = broker.queue("eviction-gap");
            queue.configure(json!({"maxLength": 2, "policy": "dropOldest"}));
            pop(&queue, slow);
            pop(&queue, &fast);
            for number in 0..5 {
                queue.push_to("p", &[json!(number)]);
                assert_eq!(pop(&queue, &fast), (false, vec![json!(number)]));
            }
            assert_eq!(pop(&queue, slow), (true, numbers(3..5)));
            assert_eq!(pop(&queue, slow), (false, vec![]));
            assert_eq!(queue.group("g")["skipped"], 3);
        }
    });
}

#[test]
fn restart_gives_a_gap() {
    let broker = BrokerBuilder::any().start();
    let queue = broker.queue_named("q");
    pop(&queue, WHOLE_QUEUE);
    queue.push(&numbers(0..1));
    broker.kill();
    let restarted = broker.restart();
    assert_eq!(pop(&restarted.queue_named("q"), WHOLE_QUEUE), (true, vec![]));
}

#[test]
fn gaps_are_forwarded_and_follow_a_move() {
    for is_killed in [false, true] {
        let Cluster { brokers: [broker, owner], .. } = &Cluster::<2>::start();
        let [reset, moved] = [(); 2].map(|()| broker.queue_named(&name_with_owners(2, 1, 2)));
        let mut parked = subscribe(broker, &reset, WHOLE_QUEUE);
        reset.reset();
        assert_eq!(parse(&parked.response()), (true, vec![]));

        let mut parked = subscribe(broker, &moved, WHOLE_QUEUE);
        if is_killed {
            owner.kill();
        } else {
            owner.terminate();
        }
        // An owner that stops may end the pop before it has lost anything.
        let (has_gap, _) = parse(&parked.response());
        assert!(has_gap || !is_killed);
        eventually_within(WAIT_TIMEOUT, "the queue has moved", || {
            moved.try_push(None, &numbers(0..1)).status == 201
        });
        assert!(pop(&moved, WHOLE_QUEUE).0);
    }
}

/// The consumer may already have popped again, through another broker.
#[test]
fn response_that_is_lost_between_brokers_gives_the_next_pop_a_gap() {
    for query in [WHOLE_QUEUE, ONE_PARTITION] {
        let link = Link::start();
        let Cluster { brokers: [broker, owner], .. } =
            &Cluster::<2>::start_on(Database::create(), |index, builder| {
                if index == 1 { builder.start_behind(&link) } else { builder.start() }
            });
        let queue = owner.queue_named(&name_with_owners(2, 1, 2));
        let _parked = subscribe(broker, &queue, query);
        link.set_responses_blocked(true);
        queue.push_to("p", &numbers(0..1));
        // The owner returns the pop instead, if it notices the stall before the push.
        let mut received = pop(&queue, query);
        link.cut();
        if received == (false, vec![]) {
            received = pop(&queue, &format!("{query}&{UNTIL_WOKEN}"));
        }
        assert!(received.0 || received.1 == numbers(0..1), "{received:?}");
    }
}

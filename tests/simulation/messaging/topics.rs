//! The guarantee of topics under random clients and faults, and the cost of fan-out.

use std::collections::{BTreeMap, BTreeSet};

use queen_ephemeral::routing;
use queen_ephemeral::types::{Command, Pop};
use queen_types::{GroupName, QueueName};

use super::audience::{Audience, SubscriberRecord};
use super::clients::TENANT;
use super::cluster::{BROKER_BYTES, Cluster, Node, Shape};
use super::run_seeds;
use crate::random::Random;
use queen_messaging::SharedTopic;

const QUEUES: [&str; 3] = ["news", "prices", "room"];
const STEPS: usize = 400;
const AMPLE: u32 = 100_000;
const FIRST: Node = Node { broker: 0, shard: 0 };

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Faults {
    /// Not even a reset or a limit, so there must be no gap.
    None,
    /// Each queue has one owner, so a gap must precede the next message of its partition.
    Losses,
    Moves,
}

#[test]
fn subscribers_get_each_message_or_a_gap() {
    let (mut messages, mut gaps) = (0, 0);
    run_seeds(300, |seed| {
        let faults = [Faults::None, Faults::Losses, Faults::Moves][seed as usize % 3];
        let mut audience = new_audience(seed, faults);
        for _ in 0..STEPS {
            act(&mut audience, faults);
            if faults != Faults::None {
                audience.cluster.inject_fault(faults == Faults::Moves);
            }
            for _ in 0..audience.cluster.random.below(6) {
                audience.cluster.step();
                audience.observe();
            }
        }
        catch_up(&mut audience);
        assert!(audience.messages.iter().all(|message| message.has_outcome));
        for subscriber in audience.subscribers.iter().filter(|it| it.member_id.is_some()) {
            check_order(&audience, subscriber, faults);
            check_losses(&audience, subscriber, faults);
            messages += subscriber.messages().len();
            gaps += subscriber.gaps();
        }
        check_members(&mut audience);
        check_nothing_is_left(&mut audience);
    });
    assert!(messages > 0 && (gaps > 0 || crate::env_number("QUEEN_SIM_MESSAGING_SEED").is_some()));
}

fn new_audience(seed: u64, faults: Faults) -> Audience {
    let mut random = Random::new(!seed);
    let mut shape = Shape::new(random.between(1, 3) as usize, random.between(1, 3) as u16);
    if faults != Faults::None {
        shape.queue_length = *random.pick(&[4, 1_000]);
        shape.channel_slots = *random.pick(&[2, 1_024]);
    }
    let mut audience = Audience::new(Cluster::new(seed, shape));
    for _ in 0..6 {
        let node = audience.cluster.random_node();
        audience.connect(node);
    }
    audience
}

fn act(audience: &mut Audience, faults: Faults) {
    let node = audience.cluster.random_node();
    let random = &mut audience.cluster.random;
    let queue = *random.skewed(&QUEUES);
    let name = QueueName::new(queue).unwrap();
    let partition = *random.pick(&[None, Some("Default"), Some("a"), Some("b")]);
    let credit = *random.pick(&[0, 1, 3, 200]);
    let is_rare = random.chance(25);
    let may_lose = faults != Faults::None;
    let session = random.below(audience.sessions.len() as u64) as usize;
    let subscriber = audience.subscribers.len().checked_sub(random.between(1, 10) as usize);
    match (random.below(100), subscriber) {
        (0..25, _) => audience.publish(node, queue, 0, (is_rare && may_lose).then_some(credit)),
        (25..45, _) => audience.push(node, queue, partition),
        (45..52, _) => drop(audience.subscribe(session, queue, credit)),
        (52, _) => drop(audience.watch(session, queue, credit)),
        (53..63, Some(subscriber)) => audience.add_credit(subscriber, credit),
        (63..65, Some(subscriber)) => audience.unsubscribe(subscriber),
        (65, _) if is_rare => audience.close(session),
        (66..70, _) => audience.sessions[session].turn_frames = credit as usize,
        (70, _) if may_lose && is_rare => audience.command(node, Command::Delete(name)),
        (70, _) if may_lose => audience.command(node, Command::Reset(name)),
        (71, _) => audience.command(node, Command::Pop(group_pop(queue))),
        (72..92, _) => drop(audience.take_turns(node, 4)),
        _ => audience.cluster.advance(if is_rare { 150 } else { 7 }),
    }
    audience.observe();
}

/// Makes the queue store what is pushed.
pub(super) fn group_pop(queue: &'static str) -> Pop<'static> {
    Pop {
        queue: QueueName::new(queue).unwrap(),
        partition: None,
        group: GroupName::new("http").unwrap(),
        batch: 1,
        wait_ms: None,
        since: None,
        gaps: false,
        transient: false,
        auto_ack: true,
    }
}

/// Ends the faults, and lets all subscribers receive everything.
fn catch_up(audience: &mut Audience) {
    audience.cluster.repair();
    audience.wait(400);
    audience.sessions.iter_mut().for_each(|session| session.turn_frames = 5);
    (0..audience.subscribers.len()).for_each(|index| audience.add_credit(index, AMPLE));
    audience.wait(400);
    audience.wait(10_000);
}

fn check_order(audience: &Audience, subscriber: &SubscriberRecord, faults: Faults) {
    let mut seen = BTreeSet::new();
    let mut last_sent_at = BTreeMap::new();
    for index in subscriber.messages() {
        let message = &audience.messages[index];
        assert!(message.queue == subscriber.queue && seen.insert(index), "{index}: {subscriber:?}");
        let last = last_sent_at.entry(message.partition).or_insert(0);
        assert!(message.accepted_at.is_none_or(|at| at > *last), "{index} is late: {subscriber:?}");
        *last = message.sent_at.max(*last);
    }
    assert!(faults != Faults::None || subscriber.gaps() == 0, "{subscriber:?}");
}

fn check_losses(audience: &Audience, subscriber: &SubscriberRecord, faults: Faults) {
    assert!(subscriber.has_ended || subscriber.started_at.is_some(), "{subscriber:?}");
    let received = BTreeSet::from_iter(subscriber.messages());
    for (index, message) in audience.messages.iter().enumerate() {
        let is_due = message.queue == subscriber.queue
            && subscriber.started_at.is_some_and(|at| at < message.sent_at);
        let Some(accepted_at) =
            message.accepted_at.filter(|_| is_due && !received.contains(&index))
        else {
            continue;
        };
        let is_successor = |other: usize| {
            let other = &audience.messages[other];
            faults != Faults::Moves
                && other.partition == message.partition
                && other.sent_at > accepted_at
        };
        let mut later = subscriber.received.iter().filter(|&&(_, at)| at > message.sent_at);
        let next = later.find(|(other, _)| other.is_none_or(is_successor));
        let is_covered = next.map_or(subscriber.has_ended, |(other, _)| other.is_none());
        assert!(is_covered, "{index} is lost without a gap: {message:?} {subscriber:?}");
    }
}

/// The list has exactly the subscribers, and watchers follow it while all of those leave.
fn check_members(audience: &mut Audience) {
    let is_watching = |it: &SubscriberRecord| it.member_id.is_none() && !it.has_ended;
    for queue in QUEUES {
        let own = audience.subscribers.iter().filter(|it| it.queue == queue && !it.has_ended);
        let expected = BTreeSet::from_iter(own.filter_map(|it| it.member_id.clone()));
        let node = audience.cluster.random_node();
        assert_eq!(audience.members(node, queue), expected);
        for watcher in audience.subscribers.iter_mut().filter(|it| it.queue == queue) {
            watcher.listed = Some(expected.clone());
            watcher.changes.clear();
        }
    }
    for index in 0..audience.subscribers.len() {
        if !is_watching(&audience.subscribers[index]) {
            audience.unsubscribe(index);
            audience.settle();
        }
    }
    for watcher in audience.subscribers.iter().filter(|it| is_watching(it)) {
        let left = watcher.changes.iter().map(|change| change["left"].as_str().unwrap().to_owned());
        assert_eq!(Some(left.collect()), watcher.listed);
    }
}

fn check_nothing_is_left(audience: &mut Audience) {
    (0..audience.sessions.len()).for_each(|session| audience.close(session));
    for broker in 0..audience.cluster.brokers.len() {
        for queue in QUEUES {
            let reset = Command::Reset(QueueName::new(queue).unwrap());
            audience.command(Node { broker, shard: 0 }, reset);
            audience.settle();
        }
    }
    audience.wait(2_000);
    audience.wait(200_000);
    for broker in &mut audience.cluster.brokers {
        for core in &mut broker.cores {
            assert_eq!((core.messaging().entries(), core.messaging().log_bytes()), (0, 0));
        }
        broker.assert_memory_is_released();
    }
}

/// Returns an audience with this many subscribers of `news` on each node, each in its own session.
fn with_subscribers(shape: Shape, count: usize, credit: u32) -> Audience {
    let mut audience = Audience::new(Cluster::new(1, shape));
    for node in audience.cluster.nodes() {
        for _ in 0..count {
            let session = audience.connect(node);
            audience.subscribe(session, "news", credit);
        }
    }
    audience.settle();
    audience
}

#[test]
fn publish_costs_one_frame_per_shard_however_many_subscribers_it_has() {
    for count in [1, 100] {
        let mut audience = with_subscribers(Shape::new(1, 8), count, AMPLE);
        for node in audience.cluster.nodes() {
            let before = audience.cluster.channel_frames();
            audience.publish(node, "news", 256, None);
            assert_eq!(audience.settle(), 8 * count);
            assert!(audience.cluster.channel_frames() - before <= 8);
        }
    }
}

#[test]
fn publish_costs_one_message_per_shard_of_another_broker() {
    let mut audience = with_subscribers(Shape::new(2, 3), 30, AMPLE);
    let broker = usize::from(!audience.cluster.brokers[0].registry.owns(TENANT, "news"));
    let before = audience.cluster.link_messages;
    audience.publish(Node { broker, shard: 0 }, "news", 256, None);
    assert_eq!(audience.settle(), 6 * 30);
    assert_eq!(audience.cluster.link_messages - before, 3);
}

#[test]
fn subscribers_without_credit_cost_one_gap_and_no_further_work() {
    let shape = Shape { queue_length: 4, ..Shape::new(1, 2) };
    let mut audience = with_subscribers(shape, 50, 0);
    let mut turns = 0;
    for _ in 0..100 {
        audience.publish(FIRST, "news", 0, None);
        turns += audience.settle();
    }
    audience.wait(1_000);
    assert_eq!(turns, 100);
    assert!(audience.cluster.nodes().into_iter().all(|node| {
        audience.cluster.core(node).messaging().next_deadline()
            > audience.cluster.now.after_ms(30_000)
    }));
    audience.add_credit(0, 2);
    audience.settle();
    let received = audience.subscribers[0].received.iter().map(|&(message, _)| message);
    assert_eq!(Vec::from_iter(received), [None, None, Some(96), Some(97)]);
}

#[test]
fn messages_for_a_stalled_shard_leave_room_for_other_requests() {
    let publishers: [fn(&mut Audience, Node); 2] = [
        |audience, node| audience.publish(node, "news", 0, None),
        |audience, node| audience.push(node, "news", Some("Default")),
    ];
    let home_of = |queue| usize::from(routing::owner(TENANT, queue, "Default", 2));
    let home = Node { broker: 0, shard: home_of("news") };
    let other_queue = MANY_QUEUES.into_iter().find(|queue| home_of(queue) != home.shard).unwrap();
    for publish in publishers {
        let mut audience = with_subscribers(Shape::new(1, 2), 1, AMPLE);
        // Until the cluster settles, the other shard receives nothing.
        (0..2_000).for_each(|_| publish(&mut audience, home));
        audience.publish(home, other_queue, 0, None);
        audience.push(home, other_queue, Some("Default"));
        audience.settle();
        assert!(audience.messages.iter().all(|message| message.accepted_at.is_some()));

        publish(&mut audience, home);
        audience.settle();
        let stalled = &audience.subscribers[1 - home.shard];
        assert_eq!((stalled.gaps(), stalled.messages().last()), (1, Some(&2_002)));
    }
}

#[test]
fn message_without_a_ttl_reaches_only_those_who_can_take_it() {
    let mut audience = with_subscribers(Shape::new(2, 1), 1, AMPLE);
    let stalled = audience.subscribe(0, "news", 0);
    audience.settle();
    (0..100).for_each(|_| audience.publish(FIRST, "news", 0, Some(0)));
    while audience.cluster.step() {}
    audience.cluster.advance(500);
    audience.wait(500);
    for subscriber in &audience.subscribers[..stalled] {
        assert_eq!((subscriber.messages().len(), subscriber.gaps()), (100, 0));
    }
    assert_eq!(audience.subscribers[stalled].gaps(), 1);
    assert_eq!(audience.cluster.core(FIRST).messaging().log_bytes(), 0);
}

const MANY_QUEUES: [&str; 8] = ["a", "b", "c", "d", "e", "f", "g", "h"];

/// Publishes one and a half times the broker's limit, over queues that each stay within their own.
fn flood(audience: &mut Audience, mut check: impl FnMut(&mut Audience)) {
    for _ in 0..BROKER_BYTES * 3 / 2 / (8 << 18) {
        for queue in MANY_QUEUES {
            audience.publish(FIRST, queue, 1 << 18, None);
            audience.settle();
            check(audience);
        }
    }
    assert!(audience.messages.iter().all(|message| message.accepted_at.is_some()));
}

#[test]
fn session_that_does_not_read_loses_messages_before_one_that_is_only_behind() {
    let mut audience = with_subscribers(Shape::new(1, 2), 1, 0);
    let frozen = audience.connect(FIRST);
    audience.sessions[frozen].turn_frames = 0;
    for queue in MANY_QUEUES {
        audience.subscribe(frozen, queue, AMPLE);
    }
    audience.settle();
    audience.publish(FIRST, "news", 1_000, None);
    flood(&mut audience, |audience| {
        assert!(audience.cluster.core(FIRST).messaging().log_bytes() <= BROKER_BYTES / 4 / 2);
    });
    audience.sessions[frozen].turn_frames = 1;
    audience.add_credit(0, 1);
    audience.settle();
    assert_eq!((audience.subscribers[0].messages(), audience.subscribers[0].gaps()), (vec![0], 0));
    assert!(audience.subscribers[2..].iter().all(|subscriber| subscriber.gaps() == 1));
}

#[test]
fn publishes_leave_the_whole_budget_to_pushes() {
    let mut audience = Audience::new(Cluster::new(1, Shape::new(1, 2)));
    for queue in MANY_QUEUES {
        audience.command(FIRST, Command::Pop(group_pop(queue)));
    }
    flood(&mut audience, |audience| {
        assert_eq!(audience.cluster.brokers[0].registry.broker().used(), 0)
    });
}

#[test]
fn subscribers_and_their_deliveries_are_counted() {
    let mut audience = with_subscribers(Shape::new(1, 1), 3, AMPLE);
    audience.publish(FIRST, "news", 0, None);
    audience.wait(3_000);
    let messaging = audience.cluster.core(FIRST).messaging();
    let queues = Vec::from_iter(messaging.subscribers_of(1).map(|(_, queue)| &*queue.name));
    assert_eq!(queues, ["news"]);
    // The entries are the topic and its log.
    assert_eq!(messaging.entries(), 2);
    let queue = messaging.registry().peek(TENANT, "news").unwrap();
    let mut traffic = queue.traffic();
    queue.find_extension::<SharedTopic>().unwrap().add_to(&mut traffic);
    assert_eq!((traffic.topic.published, traffic.topic.delivered), (1, 3));
    assert_eq!((traffic.pushed, traffic.popped), (0, 0));
}

#[test]
fn publish_succeeds_if_pushed_messages_fill_the_queue() {
    let mut audience =
        Audience::new(Cluster::new(1, Shape { queue_length: 2, ..Shape::new(1, 1) }));
    audience.command(FIRST, Command::Pop(group_pop("news")));
    (0..2).for_each(|_| audience.push(FIRST, "news", Some("Default")));
    audience.publish(FIRST, "news", 0, None);
    audience.settle();
    let publish = &audience.messages[2];
    assert!(publish.accepted_at.is_some(), "{publish:?}");
}

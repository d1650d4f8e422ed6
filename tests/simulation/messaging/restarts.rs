//! The gaps that subscribers get when other brokers restart.

use queen_types::{BrokerNumber, PlacementKey};

use super::audience::{Audience, SubscriberRecord};
use super::clients::TENANT;
use super::cluster::{Cluster, Node, Shape};

const TOPICS: usize = 100;
/// Has all subscribers, and never restarts.
const FIRST: Node = Node { broker: 0, shard: 0 };
/// Outlasts every delayed gap.
const QUIET_MS: u64 = 20_000;

/// Returns four brokers, and one subscriber for each topic.
fn subscribe_to_all(seed: u64) -> Audience {
    let mut audience = Audience::new(Cluster::new(seed, Shape::new(4, 2)));
    let session = audience.connect(FIRST);
    for number in 0..TOPICS {
        audience.subscribe(session, format!("topic.{number}").leak(), 100);
    }
    audience.wait(QUIET_MS);
    audience
}

/// What a change of the members has meant for one subscriber.
#[derive(Debug)]
struct Effect {
    has_moved: bool,
    gaps: usize,
}

/// Applies a change, and lets `ms` pass. The subscribers read at once, so that no gaps are joined.
fn effects(audience: &mut Audience, ms: u64, change: impl FnOnce(&mut Cluster)) -> Vec<Effect> {
    let states = |audience: &Audience| -> Vec<(Option<BrokerNumber>, usize)> {
        let placement = audience.cluster.brokers[FIRST.broker].registry.placement();
        let owner = |queue| placement.remote_owner(PlacementKey::new(TENANT, queue));
        audience.subscribers.iter().map(|it| (owner(it.queue), it.gaps())).collect()
    };
    let before = states(audience);
    change(&mut audience.cluster);
    for _ in 0..ms / 100 {
        audience.take_turns(FIRST, usize::MAX);
        while audience.cluster.step() {
            audience.take_turns(FIRST, usize::MAX);
        }
        audience.cluster.advance(100);
    }
    let pairs = before.into_iter().zip(states(audience));
    pairs.map(|(old, new)| Effect { has_moved: old.0 != new.0, gaps: new.1 - old.1 }).collect()
}

#[test]
fn publishes_before_a_join_are_covered_by_a_gap() {
    // A broker that is killed and replaced at once is still an owner when its successor joins.
    for is_evicted in [false, true] {
        let mut audience = subscribe_to_all(1);
        if is_evicted {
            effects(&mut audience, QUIET_MS, |cluster| cluster.kill(1));
        }
        effects(&mut audience, 500, |cluster| cluster.replace(1));
        for index in 0..TOPICS {
            let topic = audience.subscribers[index].queue;
            audience.publish(Node { broker: 1, shard: 0 }, topic, 0, None);
        }
        audience.settle();
        assert!(audience.messages.iter().all(|message| message.accepted_at.is_some()));

        let effects = effects(&mut audience, 500, |cluster| cluster.join(1));
        assert_eq!(effects.iter().filter(|effect| effect.gaps == 0).count(), 0);
    }
}

/// A topic that moves needs a gap when it registers again, and one for the last publishes that its
/// former owner accepts. Any other topic needs only one for each join.
#[test]
fn rolling_restart_gives_one_gap_for_each_join_and_two_for_each_move() {
    let mut audience = subscribe_to_all(1);
    let (mut stops, mut joins) = (Vec::new(), Vec::new());
    for broker in 1..4 {
        stops.extend(effects(&mut audience, 500, |cluster| cluster.remove_owner(broker)));
        stops.extend(effects(&mut audience, 500, |cluster| cluster.replace(broker)));
        joins.extend(effects(&mut audience, QUIET_MS, |cluster| cluster.join(broker)));
    }
    let moves = stops.iter().chain(&joins).filter(|effect| effect.has_moved).count();
    let gaps: usize = audience.subscribers.iter().map(SubscriberRecord::gaps).sum();
    eprintln!("{TOPICS} topics, 3 restarts, {moves} moves: {gaps} gaps");
    for (effects, unmoved_gaps) in [(stops, 0..=0), (joins, 1..=1)] {
        for effect in effects {
            let expected = if effect.has_moved { &(1..=2) } else { &unmoved_gaps };
            assert!(expected.contains(&effect.gaps), "{effect:?}");
        }
    }
}

#[test]
fn join_soon_after_an_eviction_gives_one_gap_to_the_topics_that_stay() {
    let mut audience = subscribe_to_all(1);
    let eviction = effects(&mut audience, 500, |cluster| cluster.kill(1));
    let join = effects(&mut audience, QUIET_MS, |cluster| {
        cluster.replace(1);
        cluster.join(1);
    });
    let unmoved = eviction.iter().zip(&join).filter(|(a, b)| !a.has_moved && !b.has_moved);
    let gaps = Vec::from_iter(unmoved.map(|(eviction, join)| eviction.gaps + join.gaps));
    assert!(!gaps.is_empty() && gaps.iter().all(|&count| count == 1), "{gaps:?}");
}

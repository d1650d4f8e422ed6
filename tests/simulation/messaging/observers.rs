//! An observer leaves a queue exactly as it would be without it.

use queen_ephemeral::api::read_declaration;
use queen_ephemeral::registry::OptionRules;
use queen_ephemeral::types::{Command, ListQueues, Pop};
use queen_types::QueueName;

use super::audience::Audience;
use super::clients::TENANT;
use super::cluster::{Cluster, Node, Shape};
use super::run_seeds;
use super::topics::group_pop;
use crate::random::Random;

const QUEUE: &str = "jobs";
const EXPIRES: &str = r#"{"queueExpiresMs":50000}"#;
const STEPS: usize = 40;

/// With some seeds, `queueExpiresMs` applies to a name before it has a queue.
fn new_audience(seed: u64, shape: Shape) -> Audience {
    let cluster = Cluster::new(seed, shape);
    let defaults = [(TENANT, read_declaration(QUEUE, EXPIRES).unwrap().options)].into();
    let rules = OptionRules { defaults, ..OptionRules::default() };
    for broker in cluster.brokers.iter().filter(|_| seed % 5 < 2) {
        broker.registry.update_rules(|_| rules.clone());
    }
    Audience::new(cluster)
}

fn owner(audience: &Audience) -> Node {
    let mut brokers = audience.cluster.brokers.iter();
    Node { broker: brokers.position(|it| it.registry.owns(TENANT, QUEUE)).unwrap(), shard: 0 }
}

fn listing(audience: &Audience) -> String {
    let registry = &audience.cluster.brokers[owner(audience).broker].registry;
    let list = ListQueues { after: None, prefix: "".into(), limit: 10 };
    format!("{:?}", registry.listing_page(TENANT, &list))
}

fn act(audience: &mut Audience, random: &mut Random) {
    let (node, name) = (owner(audience), QueueName::new(QUEUE).unwrap());
    match random.below(20) {
        0..5 => audience.push(node, QUEUE, Some(*random.pick(&["Default", "a", "b"]))),
        5..9 => {
            let pop = Pop { batch: 100, transient: random.chance(50), ..group_pop(QUEUE) };
            audience.command(node, Command::Pop(pop));
        }
        9 => {
            let options = *random.pick(&["{}", EXPIRES]);
            audience.command(
                node,
                Command::Configure(Box::new(read_declaration(QUEUE, options).unwrap())),
            );
        }
        10 => audience.command(node, Command::Delete(name)),
        11 => audience.command(node, Command::Reset(name)),
        _ => audience.wait(*random.pick(&[7_000, 23_000, 67_000])),
    }
    audience.settle();
}

#[test]
fn queue_is_the_same_with_observers_and_watchers() {
    run_seeds(100, |seed| {
        let shape = Shape::new(1 + seed as usize % 2, 1 + seed as u16 % 3);
        let [mut plain, mut observed] = [(); 2].map(|()| new_audience(seed, shape));
        let [mut script, mut same_script, mut random] = [seed, seed, !seed].map(Random::new);
        let node = observed.cluster.random_node();
        let (session, mut observer) = (observed.connect(node), None);
        for step in 0..STEPS {
            if random.chance(if observer.is_some() { 10 } else { 50 }) {
                match observer.take() {
                    Some(index) => observed.unsubscribe(index),
                    None if random.chance(80) => observer = Some(observed.look(session, QUEUE)),
                    None => observer = Some(observed.watch(session, QUEUE, 1_000)),
                }
                observed.settle();
            }
            let pushed = observed.messages.len();
            act(&mut plain, &mut script);
            act(&mut observed, &mut same_script);
            assert_eq!(listing(&observed), listing(&plain), "step {step}");

            let record = observer.map(|index| &observed.subscribers[index]);
            if let Some(record) = record.filter(|it| it.member_id.is_some()) {
                assert!(observed.messages.len() == pushed || record.messages().contains(&pushed));
                let id = record.member_id.clone().unwrap();
                assert!(observed.members(node, QUEUE).contains(&id));
            }
        }
        observed.close(session);
        observed.command(owner(&observed), Command::Delete(QueueName::new(QUEUE).unwrap()));
        observed.wait(2_000);
        observed.cluster.brokers.iter().for_each(|broker| broker.assert_memory_is_released());
    });
}

#[test]
fn subscriber_beside_an_observer_still_consumes_and_keeps_the_queue() {
    let mut audience = Audience::new(Cluster::new(1, Shape::new(1, 2)));
    let node = owner(&audience);
    let session = audience.connect(node);
    audience.look(session, QUEUE);
    let subscriber = audience.subscribe(session, QUEUE, 1_000);
    audience.settle();
    audience.push(node, QUEUE, Some("a"));
    audience.wait(200_000);
    assert!(listing(&audience).contains("depth: 0"));

    audience.unsubscribe(subscriber);
    audience.wait(50_000);
    assert!(listing(&audience).contains(QUEUE));
    audience.wait(20_000);
    assert!(!listing(&audience).contains(QUEUE));
}

#[test]
fn subscriber_consumes_nothing_of_a_declared_queue() {
    let mut audience = Audience::new(Cluster::new(1, Shape::new(2, 2)));
    let node = owner(&audience);
    audience.command(node, Command::Configure(Box::new(read_declaration(QUEUE, "{}").unwrap())));
    let session = audience.connect(Node { broker: 1 - node.broker, shard: 1 });
    let subscriber = audience.subscribe(session, QUEUE, 1_000);
    audience.settle();
    (0..10).for_each(|_| audience.push(node, QUEUE, Some("a")));
    audience.wait(61_000);
    assert_eq!(audience.subscribers[subscriber].messages().len(), 10);
    assert!(listing(&audience).contains("depth: 10"));
}

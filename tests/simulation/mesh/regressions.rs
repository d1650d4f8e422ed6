//! Minimal reproductions of bugs found by the multi-core simulation.

use queen_ephemeral::types::{Command, Configure, QueueOptions, WindowBuffer};
use queen_types::{GroupName, QueueName};

use super::cores::MeshConfig;
use super::hops::{QUEUES, TENANT, config, other_core, owner, pop_params, remote_partition, world};
use super::world::{Kind, World};

fn configure(world: &mut World, queue: &'static str, options: QueueOptions) {
    let effective = world.mesh.registry.config().effective(&options);
    let command = Command::Configure(Box::new(Configure {
        queue: QueueName::new(queue).expect("a name"),
        options,
        options_as_sent: "{}".into(),
        must_exist: false,
        stored: false,
    }));
    let kind = Kind::Configure(effective);
    world.submit(owner(queue, "Default"), (TENANT, queue), kind, command).expect("it is declared");
}

/// The home shard read the shared counters before other shards had expired their messages, so the
/// depth included bytes that belonged to no partition.
#[test]
fn depth_excludes_remotely_expired_messages() {
    let mut world = World::new(MeshConfig { ttl_tick_ms: 1_000, ..config() }, false);
    let queue = QUEUES[0];
    let (home, partition) = (owner(queue, "Default"), remote_partition(queue));
    configure(&mut world, queue, QueueOptions { ttl_ms: Some(100), ..QueueOptions::default() });
    world.store(owner(queue, partition), queue, partition);
    // Pass the TTL without reaching the expiry tick.
    world.mesh.now = world.mesh.now.after_ms(110);
    let command = Command::Depth {
        queue: QueueName::new(queue).expect("a name"),
        group: Some(GroupName::QUEUE_MODE),
    };
    let other = other_core(&[home]);
    world.submit(other, (TENANT, queue), Kind::Depth, command).expect("queue exists");
    world.run_until_idle().expect("quiescence");
    let depth = world.depth.take().expect("depth reply");
    assert_eq!((depth.pending, depth.bytes, depth.drops.ttl), (0, 0, 1));
}

/// A window was enabled and disabled before another shard noticed. That shard saw no change and
/// never announced its messages, so a pop parked under the window waited until its timeout.
#[test]
fn briefly_enabled_window_loses_no_wakeup() {
    let mut world = world();
    let queue = QUEUES[0];
    let (home, partition) = (owner(queue, "Default"), remote_partition(queue));
    world.take(home, queue, pop_params(None, None));
    world.store(owner(queue, partition), queue, partition);
    world.run_until_idle().expect("quiescence");
    let window_buffer = WindowBuffer { ms: 0, count: 3 };
    configure(&mut world, queue, QueueOptions { window_buffer, ..QueueOptions::default() });
    world.take(home, queue, pop_params(None, Some(60_000)));
    configure(&mut world, queue, QueueOptions::default());
    assert!(world.in_flight.is_empty());
    world.run_until_idle().expect("quiescence");
    assert_eq!(world.in_flight.len(), 1);
    world.finish().expect("everything is accounted for");
}

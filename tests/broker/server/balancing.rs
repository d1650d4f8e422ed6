//! The assignment of new connections to shards.

use serde_json::json;

use crate::support::cores::core_of;
use crate::support::queue::{metrics_sample, name_with_owners};
use crate::support::setup::in_parallel;
use crate::support::{Broker, BrokerBuilder, Client, Database, Session, Setup, eventually};

const SHARDS: u16 = 8;

/// Starts a broker, and returns it with its only connection.
fn start(builder: BrokerBuilder) -> (Broker, Client) {
    let broker = builder.start();
    let mut first = broker.plain_client();
    eventually("the connections from startup have closed", || {
        let text = first.get("/metrics/prometheus").text();
        let open =
            |core| metrics_sample(&text, &format!("queen_core_connections{{core=\"{core}\"}}"));
        (0..SHARDS).map(open).sum::<f64>() == 1.0
    });
    (broker, first)
}

/// The shards that serve `clients`, ascending.
fn shards_of(clients: &mut [Client]) -> Vec<usize> {
    let mut shards = Vec::from_iter(clients.iter_mut().map(|it| core_of(it, SHARDS.into())));
    shards.sort_unstable();
    shards
}

#[test]
fn simultaneous_connections_spread_evenly() {
    in_parallel(&Setup::each_driver_with(SHARDS), |&setup| {
        let (broker, first) = start(BrokerBuilder::new(setup));
        let mut clients = vec![first];
        for per_shard in [1, 3] {
            let total = per_shard * usize::from(SHARDS);
            broker.while_stopped(|| clients.resize_with(total, || broker.plain_client()));
            let expected = Vec::from_iter((0..total).map(|index| index / per_shard));
            assert_eq!(shards_of(&mut clients), expected);
        }
    });
}

#[test]
fn new_connections_avoid_shards_with_sessions() {
    let (broker, first) = start(BrokerBuilder::new(Setup::with_shards(SHARDS)));
    let mut clients = vec![first];
    clients.resize_with(4, || broker.plain_client());
    let mut shards = shards_of(&mut clients);
    let _sessions = Vec::from_iter(clients.into_iter().map(|it| Session::connect(it, json!({}))));
    shards.extend(shards_of(&mut [(); 4].map(|()| broker.plain_client())));
    shards.sort_unstable();
    assert_eq!(shards, Vec::from_iter(0..usize::from(SHARDS)));
}

#[test]
fn peer_links_count_towards_the_load() {
    let database = Database::create();
    let builder = |shards| BrokerBuilder::new(Setup::with_shards(shards)).on_database(&database);
    let owner = builder(2).start();
    owner.wait_for_brokers(1);
    // Leaves three connections on shard 0, and none on shard 1.
    let mut clients = Vec::from_iter((0..6).map(|_| owner.plain_client()));
    clients.retain_mut(|client| core_of(client, 2) == 0);

    let peer = builder(6).start();
    peer.wait_for_brokers(2);
    let target = format!("/api/v1/ephemeral/pop?queue={}", name_with_owners(1, 2, 2));
    for shard in 0..6 {
        let mut client = peer.cores().take(shard);
        eventually("the shard forwards a request", || {
            let before = peer.sample("queen_ephemeral_forwarded_total");
            client.get(&target).status == 200
                && peer.sample("queen_ephemeral_forwarded_total") > before
        });
    }
    let mut later = [(); 3].map(|()| owner.plain_client());
    assert!(later.iter_mut().any(|client| core_of(client, 2) == 0));
}

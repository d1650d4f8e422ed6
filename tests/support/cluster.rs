//! Several brokers that have formed a cluster on one database.

use serde_json::json;

use super::queue::name_with_owners;
use super::{Broker, BrokerBuilder, Database, eventually, wait_for_propagation, wait_until_formed};

/// Brokers whose member numbers count from 1. The first is the leader.
///
/// Each constructor waits until the cluster has formed. Before that, ephemeral queues can still
/// move, which loses their messages.
#[derive(Debug)]
pub struct Cluster<const COUNT: usize> {
    pub brokers: [Broker; COUNT],
    pub database: Database,
}

impl<const COUNT: usize> Cluster<COUNT> {
    pub fn start() -> Self {
        Cluster::start_with(BrokerBuilder::any())
    }

    /// Gives all brokers the settings of `builder`.
    pub fn start_with(builder: BrokerBuilder) -> Self {
        let database = Database::create();
        let builder = builder.on_database(&database);
        Cluster::start_on(database, |_, _| builder.clone().start())
    }

    /// `start` starts the broker with an index, given the default settings for `database`.
    pub fn start_on(database: Database, start: impl Fn(usize, BrokerBuilder) -> Broker) -> Self {
        let brokers: [Broker; COUNT] = std::array::from_fn(|index| {
            let broker = start(index, BrokerBuilder::any().on_database(&database));
            // This fixes the member number before the next broker starts.
            broker.wait_for_brokers(index + 1);
            broker
        });
        wait_until_formed(&brokers.each_ref());
        brokers.iter().for_each(Self::wait_until_ready);
        Cluster { brokers, database }
    }

    /// Calls [`wait_for_propagation`] for all brokers.
    #[track_caller]
    pub fn wait_for_propagation(&self) {
        wait_for_propagation(&self.database, &self.brokers.each_ref());
    }

    fn wait_until_ready(broker: &Broker) {
        // Libraries avoid a broker that no peer has confirmed yet.
        eventually("the broker is ready", || broker.plain_client().get("/readyz").status == 200);
        eventually("the broker is connected", || {
            let health = broker.plain_client().get("/health").json();
            health["status"] == "healthy" && health["database"] == "connected"
        });
    }

    /// Waits until every core can send calls to every broker. This creates ephemeral queues.
    pub fn connected(self) -> Self {
        let members = COUNT as _;
        for broker in &self.brokers {
            for _ in 0..broker.cores().count() {
                let mut session = broker.session();
                for owner in 1..=members {
                    let name = name_with_owners(owner, owner % members + 1, members);
                    session.serve(&name, json!({}));
                }
            }
        }
        self
    }
}

//! The system under test. Brokers reach PostgreSQL and each other through proxies.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use serde_json::Value;

use crate::support::link::Link;
use crate::support::{
    Broker, BrokerBuilder, Database, Server, eventually_within, wait_until_formed,
};

pub(crate) const BROKERS: usize = 3;

/// The test fails if the cluster needs longer than this to recover from a fault. A broker that is
/// excluded repeatedly waits for up to 120 s before it joins again.
pub(crate) const RECOVERY_TIMEOUT: Duration = Duration::from_secs(180);

pub(crate) struct ReplicatedCluster {
    pub(crate) nodes: [Node; BROKERS],
    pub(crate) primary: Database,
    pub(crate) standby: Database,
}

pub(crate) struct Node {
    pub(crate) broker: Broker,
    pub(crate) to_database: Arc<Link>,
    pub(crate) from_peers: Arc<Link>,
}

impl ReplicatedCluster {
    pub(crate) fn start() -> ReplicatedCluster {
        let primary = Server::start().database();
        let standby = primary.start_standby();
        let nodes = std::array::from_fn(|_| Node::start(&primary));
        let cluster = ReplicatedCluster { nodes, primary, standby };
        cluster.wait_until_drained();
        wait_until_formed(&cluster.nodes.each_ref().map(|node| &node.broker));
        cluster
    }

    /// Waits for a healthy broker that claims to lead, and returns its index.
    pub(crate) fn leader(&self) -> usize {
        let mut leader = None;
        eventually_within(RECOVERY_TIMEOUT, "a leader is elected", || {
            let mut reports = self.nodes.iter().map(Node::health);
            leader = reports
                .position(|health| health["role"] == "leader" && health["status"] == "healthy");
            leader.is_some()
        });
        leader.unwrap()
    }

    /// Separates all brokers from PostgreSQL.
    pub(crate) fn disconnect_database(&self) {
        for node in &self.nodes {
            node.to_database.set_blocked(true);
            node.to_database.cut();
        }
    }

    pub(crate) fn reconnect_database(&self) {
        self.nodes.iter().for_each(|node| node.to_database.set_blocked(false));
    }

    /// Waits until each broker lists the same members, and reaches all of them.
    pub(crate) fn wait_for_brokers(&self) {
        eventually_within(RECOVERY_TIMEOUT, "the brokers agree on the members", || {
            let lists = self.nodes.each_ref().map(|node| {
                let members = node.broker.cluster_brokers();
                let reachable = members.iter().filter(|member| member["reachable"] == true);
                BTreeSet::from_iter(reachable.map(|member| member["id"].to_string()))
            });
            lists.iter().all(|ids| ids.len() == BROKERS && *ids == lists[0])
        });
    }

    /// Waits until each broker is healthy and has an empty spool.
    pub(crate) fn wait_until_drained(&self) {
        for (index, node) in self.nodes.iter().enumerate() {
            eventually_within(RECOVERY_TIMEOUT, &format!("broker {index} recovers"), || {
                let health = node.health();
                health["status"] == "healthy" && health.get("buffered").is_none()
            });
        }
    }
}

impl Node {
    fn start(database: &Database) -> Node {
        let (to_database, from_peers) = (Link::start(), Link::start());
        to_database.set_target(database.server().port());
        let broker = BrokerBuilder::any()
            .set("QUEEN_DURABLE", "on")
            .set("DATABASE_URL", database.proxy_url(to_database.port))
            .start_behind(&from_peers);
        Node { broker, to_database, from_peers }
    }

    fn health(&self) -> Value {
        self.broker.plain_client().get("/health").expect(200)
    }

    /// Also checks that the broker has not crashed, which a restart would conceal.
    pub(crate) fn kill(&self) {
        assert!(self.broker.is_running(), "a broker has crashed");
        self.broker.kill();
    }

    pub(crate) fn restart(&mut self) {
        self.broker = self.broker.restart();
    }
}

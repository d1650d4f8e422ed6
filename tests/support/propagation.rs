//! Waits until a change has reached every broker.
//!
//! Brokers poll PostgreSQL for the catalog (pause switches, declarations, policies and grants) and
//! for the list of members. A response therefore shows only that one broker has applied a change.

use std::time::Duration;

use queen_types::TenantId;
use serde_json::Value;
use uuid::Uuid;

use super::{Broker, Database, eventually_within};

const TIMEOUT: Duration = Duration::from_secs(60);

const PLACEMENT_ADOPTED: &str = "all members have adopted the placement members=";

/// Waits until `brokers` have applied every earlier change of the members and of the catalog.
///
/// They must be all the running brokers on `database`, and have the default log settings. The wait
/// takes up to two polls of the catalog. It advances the catalog's revision, so a test of whether a
/// change propagates at all must poll for the effect instead. So must a test that changes more
/// queues than a shard processes in a few iterations of its event loop.
#[track_caller]
pub fn wait_for_propagation(database: &Database, brokers: &[&Broker]) {
    wait_until_formed(brokers);
    // A broker logs a marker before it applies the grants and switches of the same poll. It reads
    // the second marker in a later poll, which shows that the first poll has ended.
    wait_for_marker(database, brokers);
    wait_for_marker(database, brokers);
    // The engine reads switches and policies before each batch, but shards receive messages. A
    // declaration goes to the queue's home shard, and from there to the others.
    for broker in brokers {
        broker.wait_for_shards();
        broker.wait_for_shards();
    }
}

/// Waits until `brokers` are the only members, reach each other, and have adopted that placement.
///
/// This is the first step of [`wait_for_propagation`], and suffices after a broker has joined or left.
#[track_caller]
pub fn wait_until_formed(brokers: &[&Broker]) {
    let count = brokers.len();
    eventually_within(TIMEOUT, "the brokers agree on the members", || {
        let views = Vec::from_iter(brokers.iter().map(|broker| working_members(broker)));
        views.iter().all(|view| *view == views[0])
            && views[0].as_ref().is_some_and(|ids| ids.len() == count)
    });
    // A broker that has always been alone does not log its placement.
    if count > 1 {
        eventually_within(TIMEOUT, "the placement has settled", || {
            brokers.iter().all(|broker| settled_member_count(broker) == Some(count))
        });
    }
}

/// The ids of the members in the view of `broker`, unless one is unreachable or excluded.
fn working_members(broker: &Broker) -> Option<Vec<Value>> {
    let members = broker.cluster_brokers();
    let all_work = members.iter().all(|it| it["reachable"] == true && it["excluded"] == false);
    all_work.then(|| members.iter().map(|member| member["id"].clone()).collect())
}

/// The size of the latest placement that, according to `broker`, all members have adopted.
fn settled_member_count(broker: &Broker) -> Option<usize> {
    let output = broker.output();
    let (_, rest) = output.rsplit_once(PLACEMENT_ADOPTED)?;
    rest.split_whitespace().next()?.parse().ok()
}

/// Stores an invalid declaration until each broker has logged it, which is its only effect.
#[track_caller]
fn wait_for_marker(database: &Database, brokers: &[&Broker]) {
    let marker = format!("propagation-marker-{}", Uuid::new_v4());
    database.execute(&format!(
        "INSERT INTO queen.ephemeral_queue (tenant, queue, options)
         VALUES ('{}', '{marker}', 'no JSON')",
        TenantId::DEFAULT
    ));
    eventually_within(TIMEOUT, "each broker has polled the catalog", || {
        brokers.iter().all(|broker| broker.output().contains(&marker))
    });
    database.execute(&format!(
        "DELETE FROM queen.ephemeral_queue WHERE queue = '{marker}';
         DELETE FROM queen.ephemeral_queue_removed WHERE queue = '{marker}'"
    ));
}

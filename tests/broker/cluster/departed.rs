//! The spooled messages of a broker that has left the cluster.

use super::*;
use crate::durable::fixture::wait_until_disconnected;
use crate::support::eventually;

fn departed(broker: &Broker) -> Value {
    broker.plain_client().get("/api/v1/cluster").expect(200)["departed"].take()
}

/// Waits until `broker` shows `count` messages in the spool of `former`, and no others.
#[track_caller]
fn wait_for_departed(broker: &Broker, former: &Broker, count: u32) {
    eventually("the spool is listed", || departed(broker)[0]["buffered"] == count);
    assert_eq!(departed(broker)[0]["address"], former.address().to_string());
    assert_eq!(broker.sample("queen_departed_spooled"), f64::from(count));
}

#[test]
fn spool_is_listed_until_it_is_replayed_elsewhere() {
    let pair = Pair::start();
    pair.pause_pushes(true);
    for number in 1..=2 {
        assert_eq!(push(&pair.leader, number), "buffered");
    }
    let pair = pair.swap_roles();
    assert_eq!(departed(&pair.leader), json!([]));
    pair.follower.terminate();
    wait_for_departed(&pair.leader, &pair.follower, 2);

    pair.leader.terminate();
    let leader = pair.leader.restart();
    wait_for_departed(&leader, &pair.follower, 2);
    let resume = json!({"enabled": false});
    leader.plain_client().post("/api/v1/system/maintenance", &resume).expect(200);

    let spool = pair.follower.data_dir().join("spool");
    let temporary = pair.plan.clone().set("QUEEN_SPOOL_DIR", spool.display()).start();
    wait_until_drained(&temporary);
    temporary.terminate();
    eventually("the report is deleted", || {
        select_count(&pair.database, "SELECT count(*) FROM queen.spool_report") == 0
    });
    eventually("the entry disappears", || departed(&leader) == json!([]));
    assert_eq!(leader.sample("queen_departed_spooled"), 0.0);
    assert_eq!(consume(&leader), [1, 2]);
}

#[test]
fn broker_lost_during_a_database_outage_is_listed() {
    let pair = Pair::start_on_dedicated_server();
    pair.database.server().stop();
    wait_until_disconnected(&pair.leader);
    assert_eq!(push(&pair.leader, 1), "buffered");
    eventually("the follower has the report", || {
        pair.follower.output().contains("another broker has spooled messages")
    });
    pair.leader.kill();
    pair.database.server().restart();
    wait_for_departed(&pair.follower, &pair.leader, 1);

    let _restarted = pair.leader.restart();
    eventually("the entry disappears", || departed(&pair.follower) == json!([]));
}

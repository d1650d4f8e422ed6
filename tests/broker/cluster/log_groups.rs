//! Tenants spread over several durable leaders.

use queen_types::LogGroups;

use crate::durable::fixture::{wait_until_disconnected, wait_until_drained};
use crate::support::broker::free_port;
use crate::tenant::*;

const GROUPS: LogGroups = LogGroups(4);
const SETTINGS: &[(&str, &str)] = &[("QUEEN_LOG_GROUPS", "4")];

/// One tenant in each log group.
fn tenants(broker: &Broker) -> Vec<Tenant> {
    GROUPS
        .all()
        .map(|group| Tenant { id: GROUPS.any_tenant(group).to_string(), ..Tenant::on(broker) })
        .collect()
}

/// Waits until the brokers lead these numbers of groups, and each can reach every leader.
#[track_caller]
fn wait_for_balance(database: &Database, brokers: &[&Broker], expected: &[i64]) {
    eventually_within(WAIT_TIMEOUT, "the groups are balanced", || {
        let sql = "SELECT ARRAY(SELECT count(broker) FROM queen.leader GROUP BY broker ORDER BY 1)";
        database.client().query_one(sql, &[]).unwrap().get::<_, Vec<i64>>(0) == expected
            && brokers
                .iter()
                .flat_map(|broker| tenants(broker))
                .all(|tenant| tenant.request("GET", "kv/n/k", "").status == 200)
    });
}

#[test]
fn groups_are_balanced_and_fail_over() {
    let Fixture { broker: first, database } = start(SETTINGS);
    for tenant in tenants(&first) {
        tenant.write(put("k", &*tenant.id));
        tenant.post("push", push("q", "a")).expect(201);
        tenant.batch("timers", json!([schedule("b", 1_000)]));
    }
    let second = start_broker(&database, SETTINGS);
    wait_for_balance(&database, &[&second, &first], &[2, 2]);
    for tenant in tenants(&first) {
        tenant.wait_until_fired();
        assert_eq!(tenant.post("push", push("q", "c")).expect(201)[0]["offset"], 2);
    }
    first.kill();
    wait_for_balance(&database, &[&second], &[4]);
    for tenant in tenants(&second) {
        assert_eq!(tenant.read("k")["value"], tenant.id);
        assert_eq!(tenant.consume(), ["a", "b", "c"]);
    }
}

#[test]
fn blocked_group_does_not_delay_the_others() {
    let fixture = start(SETTINGS);
    let tenants = tenants(&fixture.broker);
    let mut blocker = fixture.database.client();
    blocker
        .batch_execute("BEGIN; SELECT FROM queen.engine_state WHERE log_group = 1 FOR UPDATE")
        .unwrap();
    // From now on the idle commits fail too, and the push needs a load.
    eventually_within(WAIT_TIMEOUT, "a commit fails", || {
        fixture.broker.output().contains("lock timeout")
    });
    for (tenant, status) in tenants.iter().zip(["queued", "buffered", "queued", "queued"]) {
        assert_eq!(tenant.post("push", push("q", "a")).expect(201)[0]["status"], status);
    }
    drop(blocker);
    wait_until_drained(&fixture.broker);
    assert_eq!(tenants[1].consume(), ["a"]);
}

#[test]
fn spools_replay_through_each_leader() {
    let Fixture { broker: first, database } = start_on(Server::start().database(), SETTINGS);
    let second = start_broker(&database, SETTINGS);
    wait_for_balance(&database, &[&second, &first], &[2, 2]);
    database.server().stop_immediately();
    wait_until_disconnected(&second);
    for tenant in tenants(&second) {
        assert_eq!(tenant.post("push", push("q", &tenant.id)).expect(201)[0]["status"], "buffered");
    }
    database.server().restart();
    wait_until_drained(&first);
    wait_until_drained(&second);
    wait_for_balance(&database, &[&second, &first], &[2, 2]);
    for tenant in tenants(&first) {
        assert_eq!(tenant.consume(), [&*tenant.id]);
    }
}

#[test]
fn different_number_of_groups_fails_startup() {
    let fixture = start(SETTINGS);
    let failure = durable_broker(&fixture.database)
        .set("QUEEN_RAFT_GROUPS", 2)
        .start_expecting_failure(free_port());
    assert!(
        format!("{failure:?}")
            .contains("QUEEN_LOG_GROUPS is 2, but the database was created with 4"),
        "{failure:?}"
    );
}

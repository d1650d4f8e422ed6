//! Listing and closing sessions.

use serde_json::{Value, json};

use super::column;
use crate::support::session::calls::Frame;
use crate::support::session::{End, VERSION, with};
use crate::support::token::{SECRET, bearer, bearer_with};
use crate::support::{Broker, BrokerBuilder, Database, Session, Setup, eventually};
use crate::tenant::{Tenant, start, start_cluster};

const PATH: &str = "/api/v1/activity/connections";

fn connect(broker: &Broker, tenant: &Tenant, fields: Value) -> Session {
    Session::connect(broker.plain_client().with_header("x-queen-tenant", &tenant.id), fields)
}

fn names(tenant: &Tenant, query: &str) -> Vec<String> {
    let list = tenant.get(&format!("activity/connections?{query}"));
    let names = column(&list["connections"], "name");
    assert_eq!(list["total"], names.len(), "{list}");
    names.into_iter().map(str::to_owned).collect()
}

fn find(tenant: &Tenant, search: &str) -> Value {
    tenant.get(&format!("activity/connections?search={search}"))["connections"][0].take()
}

fn close(broker: &Broker, tenant: &Tenant, row: &Value) -> u16 {
    let mut client = broker.plain_client().with_header("x-queen-tenant", &tenant.id);
    if let Some(token) = &tenant.token {
        client = client.with_header("authorization", token);
    }
    client.delete(&format!("{PATH}/{}", row["id"].as_str().unwrap())).status
}

#[test]
fn any_broker_lists_and_closes_the_tenants_sessions() {
    let [first, second] = &start_cluster(Database::create(), &[]).brokers;
    let (tenant, stranger) = (Tenant::on(second), Tenant::on(second));
    let fields = json!({"name": "Billing-3", "library": "queen-test", "libraryVersion": "1.2"});
    let mut worker = connect(first, &tenant, fields);
    eventually("both brokers are listed", || names(&tenant, "") == ["Billing-3"]);
    worker.serve("quotes", json!({"slots": 1}));
    worker.subscribe("room", json!({}));
    let mut caller = connect(second, &tenant, json!({"name": "caller"}));
    let call = caller.call(Frame::call("quotes", 1));
    worker.next_call();

    let row = find(&tenant, "billing");
    let address = worker.stream().local_addr().unwrap().to_string();
    let expected = json!({
        "name": "Billing-3", "library": "queen-test", "version": "1.2", "address": address,
        "subject": null, "role": null, "serves": ["quotes"], "subscribes": ["room"],
        "memberCount": 2, "calls": 1,
    });
    assert_eq!(with(row.clone(), expected), row);
    assert_ne!(row["broker"], find(&tenant, "caller")["broker"]);
    for search in ["QUOT", "room", "queen-t", &address] {
        assert_eq!(names(&tenant, &format!("search={search}")), ["Billing-3"], "{search}");
    }
    let members = tenant.get("ephemeral/queues/quotes/members").to_string();
    assert!(members.contains("worker") && !members.contains(&address), "{members}");

    assert!(names(&stranger, "").is_empty());
    assert_eq!(close(second, &stranger, &row), 404);
    assert_eq!(close(second, &tenant, &row), 200);
    assert_eq!(worker.end(), End::Closed(1012));
    assert_eq!(caller.outcome(call).name, "worker_lost");
    assert_eq!(close(second, &tenant, &row), 404);
    assert_eq!(names(&tenant, ""), ["caller"]);
}

#[test]
fn pages_cover_all_cores_oldest_first() {
    let broker = BrokerBuilder::new(Setup::each_driver_with(2)[0]).start();
    let expected = Vec::from_iter((0..20).map(|number| number.to_string()));
    let connect = |name| Session::connect(broker.plain_client(), json!({"name": name}));
    let mut sessions = Vec::from_iter(expected.iter().map(connect));
    for number in 0..30 {
        sessions[0].subscribe(&format!("room.{number}"), json!({}));
    }
    let _not_connected = Session::open(broker.plain_client());
    let mut client = broker.plain_client();
    let (mut rows, mut after) = (Vec::new(), json!(""));
    while let Some(next) = after.as_str() {
        let page = client.get(&format!("{PATH}?limit=7&after={next}")).expect(200);
        assert_eq!(page["total"], 20, "{page}");
        rows.extend_from_slice(page["connections"].as_array().unwrap());
        after = page["next"].clone();
    }
    assert_eq!(column(&json!(rows), "name"), expected);
    assert_eq!(rows[0]["subscribes"].as_array().unwrap().len(), 20);
    assert_eq!(rows[0]["memberCount"], 30);
    for query in ["limit=0", "limit=1001", "after=x", "sort=age"] {
        client.get(&format!("{PATH}?{query}")).expect(400);
    }
}

#[test]
fn scope_must_manage_all_members_of_a_session() {
    let fixture =
        start(&[("JWT_ENABLED", "on"), ("JWT_SECRET", SECRET), ("JWT_TRUST_TENANT_HEADER", "on")]);
    let broker = &fixture.broker;
    let admin = Tenant { token: Some(bearer("admin", "root")), ..Tenant::on(broker) };
    let token = bearer("read-write", "ada").replace("Bearer ", "");
    let queues = [("mine", &["my.a"][..]), ("mixed", &["my.a", "read"]), ("caller", &[])];
    let _sessions = queues.map(|(name, queues)| {
        let mut session = connect(broker, &admin, json!({"name": name, "token": token}));
        queues.iter().for_each(|queue| _ = session.subscribe(queue, json!({})));
        session
    });
    let scoped = |manage: &str| {
        let scope = json!({"ephemeral": {"manage": [manage], "consume": ["read"]}});
        let token = bearer_with(json!({"role": "admin", "sub": "s", "queen_scope": scope}));
        Tenant { id: admin.id.clone(), token: Some(token), ..Tenant::on(broker) }
    };
    assert_eq!(names(&scoped("*"), "search=ada"), ["mine", "mixed", "caller"]);
    assert_eq!(names(&scoped("my.*"), ""), ["mine"]);
    assert_eq!(find(&admin, "mine")["role"], "read-write");
    for (name, status) in [("mixed", 404), ("caller", 404), ("mine", 200)] {
        assert_eq!(close(broker, &scoped("my.*"), &find(&admin, name)), status, "{name}");
    }
    assert_eq!(names(&admin, ""), ["mixed", "caller"]);
}

#[test]
fn invalid_client_names_are_rejected() {
    let broker = BrokerBuilder::any().start();
    for field in ["name", "library", "libraryVersion"] {
        for value in ["x".repeat(129), "a\nb".to_owned()] {
            let frame = json!({"op": "connect", "version": VERSION, field: value});
            let result = Session::open(broker.plain_client()).expect(400, frame);
            assert!(result["error"].as_str().unwrap().starts_with(field), "{result}");
        }
    }
}

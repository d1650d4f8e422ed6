//! Walks the route table with every role, with the names and ids of another tenant, and with a
//! token whose scope has only other names.
//! Every successful request and response is also compared with the OpenAPI document.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};

use queen_auth::Access;
use serde_json::{Value, json};

use crate::durable::fixture::{durable_broker, wait_until_drained};
use crate::openapi::Document;
use crate::support::requests::{self, Sample};
use crate::support::token::{SECRET, bearer_with};
use crate::support::{Broker, Client, Database, Response};

const OWNER: &str = "00000000-0000-0000-0000-00000000000a";
const INTRUDER: &str = "00000000-0000-0000-0000-00000000000b";
/// Occurs in all of the owner's data, and in no request of the walk.
const MARKER: &str = "s3cret";

/// Creates the owner's data. ` => $NAME pointer` takes an id from the response.
const SETUP: &str = r#"
POST /api/v1/configure {"queue":"victim","options":{"namespace":"victim","task":"s3cret","leaseTime":3600}}
POST /api/v1/configure {"queue":"s3cret","options":{"namespace":"s3cret"}}
POST /api/v1/push {"items":[{"queue":"victim","transactionId":"victim","payload":"s3cret"},{"queue":"victim","transactionId":"leased","payload":"s3cret"},{"queue":"victim","partition":"s3cret"}]}
GET /api/v1/pop/queue/victim?consumerGroup=s3cret&subscriptionMode=all
GET /api/v1/pop/queue/victim/partition/Default?consumerGroup=victim&subscriptionMode=all&batch=1 => $PARTITION /partitionId
POST /api/v1/ack {"transactionId":"victim","partitionId":"$PARTITION","consumerGroup":"victim","status":"dlq"}
GET /api/v1/dlq => $DEAD_LETTER /messages/0/id
GET /api/v1/pop/queue/victim/partition/Default?consumerGroup=victim => $LEASE /leaseId
POST /api/v1/traces {"transactionId":"victim","partitionId":"$PARTITION","traceNames":["victim","s3cret"],"data":"s3cret"}
PUT /api/v1/kv/victim/victim {"value":"s3cret","forever":true}
PUT /api/v1/policies/victim {"pattern":"s3cret","definition":{"message-ttl":3600000}}
PUT /api/v1/kv/s3cret/victim {"value":1,"forever":true}
POST /api/v1/locks [{"op":"acquire","name":"victim","owner":"s3cret","ttlSeconds":3600}] => $LOCK /results/0/token
POST /api/v1/timers [{"op":"schedule","queue":"victim","timerKey":"victim","delayMs":9e8,"txn":"s3cret","payload":"MQ=="}]
POST /streams/v1/queries {"name":"victim","source_queue":"victim","config_hash":"s3cret"} => $QUERY /query_id
POST /streams/v1/cycle {"query_id":"$QUERY","partition_id":"$PARTITION","state_ops":[{"type":"upsert","key":"victim","value":"s3cret"}]}
POST /api/v1/ephemeral/configure {"queue":"victim","options":{"leaseSeconds":3600}}
POST /api/v1/ephemeral/push {"queue":"s3cret","messages":[{"payload":1}]}
POST /api/v1/ephemeral/push {"queue":"victim","partition":"s3cret","messages":[{"payload":"s3cret"}]}
POST /api/v1/ephemeral/push {"queue":"victim","partition":"p","messages":[{"payload":"s3cret"}]}
GET /api/v1/ephemeral/pop?queue=victim&partition=p => $MESSAGE /messages/0/id
"#;

/// Reads the owner's data, through responses that do not depend on the time.
const SNAPSHOT: &str = r#"
GET /api/v1/messages/$PARTITION/leased
GET /api/v1/resources/queues/victim/depth?group=victim
POST /api/v1/fetch {"entries":[{"queue":"victim","offset":0}]} => /entries/0/records
GET /api/v1/dlq
GET /api/v1/traces/$PARTITION/victim
GET /api/v1/kv/victim/victim
POST /api/v1/locks [{"op":"get","name":"victim"}]
GET /api/v1/timers/victim
GET /api/v1/policies
POST /streams/v1/state/get {"query_id":"$QUERY","partition_id":"$PARTITION"}
GET /api/v1/ephemeral/queues/victim/depth
"#;

struct Walk<'a> {
    broker: &'a Broker,
    openapi: Document,
    mismatches: RefCell<BTreeSet<String>>,
    /// The owner's ids, by placeholder.
    ids: Vec<(&'static str, String)>,
}

impl Walk<'_> {
    fn client(&self, claims: Value) -> Client {
        self.broker.plain_client().with_header("authorization", &bearer_with(claims))
    }

    fn send(&self, mut client: Client, method: &str, target: &str, body: &str) -> Response {
        let [target, body] = [target, body].map(|text| {
            self.ids.iter().fold(text.to_owned(), |text, (name, id)| text.replace(name, id))
        });
        let response = client.request(method, &target, Some(body.as_bytes()));
        let mismatches = self.openapi.mismatches(method, &target, &body, &response);
        self.mismatches.borrow_mut().extend(mismatches);
        response
    }

    fn run_as_owner(&mut self, script: &'static str) -> Vec<Value> {
        let run = |line: &'static str| {
            let (request, output) = line.split_once(" => ").unwrap_or((line, ""));
            let (name, pointer) = output.split_once(' ').unwrap_or(("", output));
            let mut parts = request.splitn(3, ' ');
            let [method, target, body] = [(); 3].map(|()| parts.next().unwrap_or_default());
            let response = self.send(
                self.client(json!({"role": "admin", "tenant": OWNER})),
                method,
                target,
                body,
            );
            assert!(response.status < 300, "{line}: {}", response.text());
            let value = response.json().pointer(pointer).expect(line).clone();
            if !name.is_empty() {
                self.ids.push((name, value.to_string().replace('"', "")));
            }
            value
        };
        script.trim().lines().map(run).collect()
    }

    /// Sends the request as every kind of caller that must not change the owner's data.
    fn visit(&self, sample: &Sample, is_valid: bool) {
        let send = |client| self.send(client, sample.method, &sample.target, sample.body);
        let status_for = |client| {
            let response = send(client);
            assert!(!response.text().contains(MARKER), "{sample:?} leaks {}", response.text());
            assert!(
                response.status != 500 && !(is_valid && response.status == 400),
                "{sample:?}: {}",
                response.text()
            );
            response.status
        };
        let as_owner = |client: Client| client.with_header("x-queen-tenant", OWNER);
        let anonymous = status_for(as_owner(self.broker.plain_client()));
        assert_eq!(anonymous == 401, sample.access.is_some(), "{sample:?}");
        let Some(needed) = sample.access else {
            return;
        };
        let is_broker_wide = sample.target.starts_with("/api/v1/system/")
            || sample.target.ends_with("/system-metrics");
        for role in ["none", "read-only", "write-only", "read-write", "admin"] {
            let intruder = || self.client(json!({"role": role, "tenant": INTRUDER}));
            let is_allowed = Access::from_role(role).includes(needed) && !is_broker_wide;
            assert_eq!(status_for(intruder()) != 403, is_allowed, "{role} {sample:?}");
            assert_eq!(status_for(as_owner(intruder())), 403, "{role} {sample:?}");
            let misnamed = as_owner(self.client(json!({"role": role, "tenant_id": INTRUDER})));
            assert_eq!(status_for(misnamed), 403, "{role} {sample:?}");
        }
        send(self.client(json!({"role": "read-only", "tenant": OWNER})));
        let actions = json!({"produce": ["*"], "consume": ["*"], "manage": ["*"]});
        let scope = json!({"ephemeral": actions, "durable": actions, "kv": actions});
        let end_user =
            json!({"role": "end-user", "sub": "a", "tenant": OWNER, "queen_scope": scope});
        let response = send(self.client(end_user));
        assert!(
            response.status == 403 && response.text().contains("an end user may only"),
            "{sample:?}"
        );
    }

    /// Sends the request as an admin who may do everything, but only with `names`.
    fn send_scoped(&self, sample: &Sample, tenant: &str, names: &[&str]) -> Response {
        let actions = json!({"produce": names, "consume": names, "manage": names});
        let scope = json!({"ephemeral": actions, "durable": actions, "kv": actions});
        let client = self.client(json!({"role": "admin", "tenant": "*", "queen_scope": scope}));
        let client = client.with_header("x-queen-tenant", tenant);
        self.send(client, sample.method, &sample.target, sample.body)
    }

    /// Returns the ways in which a route differs from its row in `scopes.txt`.
    fn scope_violations(&self, treatment: Option<&str>, samples: &[Sample]) -> Vec<String> {
        let Some(treatment) = treatment else {
            return vec!["needs a row in scopes.txt".to_owned()];
        };
        let mut violations = Vec::new();
        let mut has_valid_sample = false;
        for sample in samples {
            // Two of these are close to the owner's name.
            let response = self.send_scoped(sample, OWNER, &["other", "victi", "victim.*"]);
            let is_denied = response.status == 403 && response.text().contains("scope_denied");
            let is_expected = match treatment {
                _ if response.status == 400 => true,
                "denied" => is_denied,
                "filtered" => is_denied || matches!(response.status, 200..300 | 404),
                _ => false,
            };
            has_valid_sample |= response.status != 400;
            let leaks = leaks(sample, &response);
            if !is_expected || !leaks.is_empty() {
                let outcome = format!("{} {:.300}", response.status, response.text());
                violations.push(format!("{}: {outcome}; leaks {leaks:?}", sample.body));
            }
            // Other writes to these routes would affect the owner too.
            if sample.method == "GET" || !sample.target.starts_with("/api/v1/system/") {
                let response = self.send_scoped(sample, INTRUDER, &["*"]);
                if response.text().contains("scope_denied") {
                    violations.push(format!("{}: denied to a scope of all names", sample.body));
                }
            }
        }
        if !has_valid_sample {
            violations.push("needs a valid request in tests/support/requests.txt".to_owned());
        }
        violations
    }
}

/// Returns the owner's names that are in the response, but not in the request.
fn leaks(sample: &Sample, response: &Response) -> Vec<&'static str> {
    let request = format!("{} {}", sample.target, sample.body);
    let is_leaked = |name: &&str| !request.contains(name) && response.text().contains(name);
    [MARKER, "victim"].into_iter().filter(is_leaked).collect()
}

/// Returns the method and pattern of the first route that matches.
fn route_of(sample: &Sample) -> String {
    let path = sample.target.split('?').next().unwrap_or_default();
    let mut routes = queen_server::testing::routes();
    let route = routes.find(|(method, pattern, _)| {
        let mut segments = pattern.split('/').zip(path.split('/'));
        *method == sample.method
            && pattern.split('/').count() == path.split('/').count()
            && segments.all(|(expected, actual)| expected.starts_with('{') || expected == actual)
    });
    let (method, pattern, _) = route.expect(path);
    format!("{method} {pattern}")
}

#[test]
fn every_route_enforces_roles_and_tenants() {
    assert_owner_is_unaffected_by(|walk| {
        requests::generated().for_each(|sample| walk.visit(&sample, false));
        requests::listed().for_each(|sample| walk.visit(&sample, true));
    });
}

#[test]
fn every_route_enforces_scopes() {
    let rows = include_str!("scopes.txt").lines().filter(|line| !line.starts_with('#'));
    let mut treatments = BTreeMap::from_iter(rows.map(|row| {
        let (treatment, route) = row.split_once(' ').expect(row);
        (route, treatment)
    }));
    let mut samples = BTreeMap::<String, Vec<Sample>>::new();
    for sample in requests::generated().chain(requests::listed()) {
        if sample.access.is_some() {
            samples.entry(route_of(&sample)).or_default().push(sample);
        }
    }
    assert_owner_is_unaffected_by(|walk| {
        let mut violations = Vec::new();
        for (route, samples) in &samples {
            let found = walk.scope_violations(treatments.remove(route.as_str()), samples);
            violations.extend(found.iter().map(|violation| format!("{route} {violation}")));
        }
        assert!(violations.is_empty(), "{}", violations.join("\n"));
    });
    assert!(treatments.is_empty(), "no such routes: {treatments:?}");
}

fn assert_owner_is_unaffected_by(visit_all: impl FnOnce(&Walk<'_>)) {
    let database = Database::create();
    let broker = durable_broker(&database)
        .set("JWT_ENABLED", "on")
        .set("JWT_SECRET", SECRET)
        .set("QUEEN_TENANCY_HEADER", "on")
        .set("QUEEN_EPHEMERAL_REQUIRE_GRANT", "off")
        .start();
    wait_until_drained(&broker);
    let mut walk = Walk {
        broker: &broker,
        openapi: Document::fetch(&broker),
        mismatches: RefCell::default(),
        ids: Vec::new(),
    };
    walk.run_as_owner(SETUP);
    let before = walk.run_as_owner(SNAPSHOT);
    for value in &before {
        assert!(value.to_string().contains(MARKER), "{value}");
    }
    visit_all(&walk);
    for (before, after) in before.iter().zip(walk.run_as_owner(SNAPSHOT)) {
        assert_eq!(*before, after);
    }
    let acked = walk.run_as_owner(r#"POST /api/v1/ephemeral/ack {"queue":"victim","acks":[{"id":"$MESSAGE"}]} => /results/0/outcome"#);
    assert_eq!(acked, ["acked"]);
    let mismatches = walk.mismatches.take();
    assert!(mismatches.is_empty(), "{mismatches:#?}");
}

/// The walk trusts the table's access levels for generated requests, so this checks the table.
#[test]
fn access_levels_suit_the_routes() {
    for route in requests::generated() {
        let is_listed = requests::listed()
            .any(|listed| (listed.method, &listed.target) == (route.method, &route.target));
        let needed = match route.method {
            _ if route.target.starts_with("/api/v1/system/") => Access::Admin,
            _ if is_listed => continue,
            // A browser presents its token after the handshake; see `sessions::access`.
            _ if route.target == crate::support::session::SESSION_PATH => continue,
            "GET"
                if route.target.contains("/v1/")
                    && !route.target.starts_with("/internal/")
                    && !route.target.contains("openapi") =>
            {
                Access::Read
            }
            "GET" => continue,
            _ => Access::ReadWrite,
        };
        assert!(
            route.access.is_some_and(|access| access.includes(needed)),
            "{route:?} must need {needed:?}, or be listed in tests/support/requests.txt"
        );
    }
}

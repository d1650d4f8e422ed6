//! Scopes on the routes that the durable engine executes.

use serde_json::{Value, json};

use crate::durable::fixture::{WAIT_TIMEOUT, durable_broker, wait_until_drained};
use crate::support::token::{SECRET, bearer, bearer_with};
use crate::support::{Broker, Client, Database, Response, eventually_within, wait_until_formed};

/// Creates the data for [`CASES`]. ` => $NAME pointer` takes an id from the response.
const SETUP: &str = r#"
POST /api/v1/push {"items":[{"queue":"hidden","transactionId":"d1"},{"queue":"hidden","transactionId":"d2"},{"queue":"hidden","transactionId":"d3"},{"queue":"hidden","transactionId":"d4"},{"queue":"hidden","transactionId":"d5"},{"queue":"second","transactionId":"s"}]}
GET /api/v1/pop/queue/hidden?batch=5 => $PARTITION /partitionId
POST /api/v1/ack/batch {"acknowledgments":[{"transactionId":"d1","partitionId":"$PARTITION","status":"dlq"},{"transactionId":"d2","partitionId":"$PARTITION","status":"dlq"},{"transactionId":"d3","partitionId":"$PARTITION","status":"dlq"},{"transactionId":"d4","partitionId":"$PARTITION","status":"dlq"},{"transactionId":"d5","partitionId":"$PARTITION","status":"dlq"}]}
GET /api/v1/dlq?queue=hidden => $NEWEST /messages/0/id
GET /api/v1/dlq?queue=hidden => $OLDER /messages/1/id
POST /api/v1/push {"items":[{"queue":"hidden","transactionId":"m1"},{"queue":"hidden","transactionId":"m2"},{"queue":"hidden","transactionId":"m3"},{"queue":"hidden","transactionId":"m4"}]}
GET /api/v1/pop/queue/hidden?batch=4&leaseSeconds=3600 => $LEASE /leaseId
GET /api/v1/pop/queue/second?leaseSeconds=3600 => $SECOND /partitionId
GET /api/v1/pop/queue/second?consumerGroup=streams.query
PUT /api/v1/kv/n/k {"value":1,"forever":true}
POST /api/v1/locks [{"op":"acquire","name":"held","ttlSeconds":3600}] => $LOCK /results/0/token
POST /api/v1/timers [{"op":"schedule","queue":"hidden","timerKey":"k","delayMs":9e8,"txn":"t","payload":"MQ=="}]
POST /streams/v1/queries {"name":"query","source_queue":"hidden","config_hash":"h"} => $QUERY /query_id
"#;

/// Each line has the permissions that a request needs, and the request. They succeed in this order.
const CASES: &str = r#"
durable.consume.hidden | POST /api/v1/lease/$LEASE/extend {"seconds":7200}
durable.consume.hidden | POST /api/v1/ack {"transactionId":"m1","partitionId":"$PARTITION","leaseId":"$LEASE"}
durable.consume.hidden durable.consume.second | POST /api/v1/ack/batch {"acknowledgments":[{"transactionId":"m2","partitionId":"$PARTITION"},{"transactionId":"s","partitionId":"$SECOND"}]}
durable.consume.hidden durable.consume.other | POST /api/v1/ack/next/other {"acknowledgments":[{"transactionId":"m2","partitionId":"$PARTITION"}]}
durable.consume.hidden durable.produce.a | POST /api/v1/transaction {"operations":[{"type":"push","queue":"a"}],"requiredLeases":["$LEASE"]}
durable.consume.hidden durable.produce.a durable.produce.b kv.produce.n kv.consume.m | POST /api/v1/transaction {"operations":[{"type":"push","queue":"a"},{"type":"ack","transactionId":"m3","partitionId":"$PARTITION"}],"kv":[{"op":"put","ns":"n","key":"t","value":1,"forever":true},{"op":"get","ns":"m","key":"k"}],"timers":[{"op":"schedule","queue":"b","timerKey":"k","delayMs":9e8,"txn":"t","payload":"MQ=="}]}
durable.produce.a durable.produce.b | POST /api/v1/push {"items":[{"queue":"a"},{"queue":"b"}]}
durable.consume.a | GET /api/v1/pop/queue/a
durable.consume.b | GET /api/v1/pop/queue/b/partition/Default
durable.manage.a durable.consume.a durable.produce.b | POST /api/v1/configure {"queue":"a","options":{"onExpired":"forward","expiredQueue":"b"}}
durable.manage.b | POST /api/v1/configure {"queue":"b","options":{"queueExpiresSeconds":3600}}
kv.consume.n | GET /api/v1/kv/n/k
kv.consume.n kv.consume.m | POST /api/v1/kv [{"op":"getPrefix","ns":"n","prefix":"k"},{"op":"getMany","ns":"m","keys":["k"]}]
kv.consume.n | POST /api/v1/kv [{"op":"check","ns":"n","key":"k","expect":0}]
kv.produce.n | PUT /api/v1/kv/n/k {"value":2,"forever":true}
kv.produce.n kv.consume.n | POST /api/v1/kv [{"op":"putIfAbsent","ns":"n","key":"k","value":3,"forever":true}]
kv.produce.n kv.consume.n | POST /api/v1/kv [{"op":"incr","ns":"n","key":"k","delta":1,"forever":true}]
kv.produce.n kv.consume.n | DELETE /api/v1/kv/n/k
kv.produce.queen-locks | POST /api/v1/locks [{"op":"acquire","name":"free","ttlSeconds":3600},{"op":"get","name":"held"}]
kv.produce.queen-locks | POST /api/v1/kv [{"op":"check","ns":"queen-locks","key":"held#0","expect":$LOCK,"required":true},{"op":"put","ns":"queen-locks","key":"k","value":1,"forever":true}]
durable.produce.a durable.produce.b | POST /api/v1/timers [{"op":"schedule","queue":"a","timerKey":"k","delayMs":9e8,"txn":"t","payload":"MQ=="},{"op":"cancel","queue":"b","timerKey":"k"}]
durable.produce.hidden | DELETE /api/v1/timers/hidden/k
durable.consume.hidden | POST /api/v1/traces {"transactionId":"m4","partitionId":"$PARTITION","data":1}
durable.consume.hidden durable.produce.a | POST /streams/v1/cycle {"query_id":"$QUERY","partition_id":"$PARTITION","state_ops":[{"type":"upsert","key":"k","value":1}],"push_items":[{"queue":"a"}]}
durable.consume.hidden | POST /streams/v1/claim {"query_id":"$QUERY","partition_ids":["$PARTITION"]}
durable.manage.a durable.consume.a durable.produce.b | POST /streams/v1/queries {"name":"new","source_queue":"a","sink_queue":"b","config_hash":"h"}
durable.manage.hidden durable.manage.second | DELETE /streams/v1/queries/query
durable.manage.hidden durable.produce.hidden | POST /api/v1/dlq/$NEWEST/replay
durable.manage.hidden durable.consume.hidden durable.produce.a | POST /api/v1/dlq/$OLDER/replay {"queue":"a"}
durable.manage.hidden durable.produce.hidden | POST /api/v1/messages/$PARTITION/d3/retry
durable.manage.hidden | DELETE /api/v1/messages/$PARTITION/d2
durable.manage.hidden durable.produce.hidden | POST /api/v1/dlq/replay {"queue":"hidden"}
durable.manage.* durable.produce.* | POST /api/v1/dlq/replay {"all":true}
durable.manage.hidden | DELETE /api/v1/dlq?queue=hidden
durable.manage.* | DELETE /api/v1/dlq?all=true
durable.manage.hidden | POST /api/v1/consumer-groups/g/queues/hidden/seek {"offset":0}
durable.manage.hidden | POST /api/v1/consumer-groups/g/queues/hidden/partitions/Default/seek {"toEnd":true}
durable.manage.* | POST /api/v1/consumer-groups/g/subscription {"subscriptionTimestamp":"2020-01-01T00:00:00Z"}
durable.manage.hidden | DELETE /api/v1/consumer-groups/g/queues/hidden
durable.manage.* | DELETE /api/v1/consumer-groups/g
durable.manage.hidden | DELETE /api/v1/resources/queues/hidden
"#;

fn start(database: &Database) -> Broker {
    let broker =
        durable_broker(database).set("JWT_ENABLED", "on").set("JWT_SECRET", SECRET).start();
    wait_until_drained(&broker);
    broker
}

fn unscoped(broker: &Broker, role: &str) -> Client {
    broker.plain_client().with_header("authorization", &bearer(role, "ada"))
}

fn scoped(broker: &Broker, scope: Value) -> Client {
    let token = bearer_with(json!({"role": "admin", "sub": "ada", "queen_scope": scope}));
    broker.plain_client().with_header("authorization", &token)
}

/// Builds a scope from permissions of the form `class.action.pattern`.
fn scope_of(permissions: &[&str]) -> Value {
    let mut scope = json!({});
    for permission in permissions {
        let [class, action, pattern] = split(permission, '.');
        let mut patterns = scope[class][action].as_array().cloned().unwrap_or_default();
        patterns.push(pattern.into());
        scope[class][action] = patterns.into();
    }
    scope
}

/// A scope with all other actions on all names, and this action on only the other needed names.
fn scope_without(missing: &str, needed: &[&str]) -> Value {
    let [class, action, _] = split(missing, '.');
    let all = json!({"produce": ["*"], "consume": ["*"], "manage": ["*"]});
    let mut scope = json!({"ephemeral": all, "durable": all, "kv": all});
    let unrelated = format!("{class}.{action}.unrelated*");
    let kept = needed.iter().map(|&one| if one == missing { unrelated.as_str() } else { one });
    scope[class][action] = scope_of(&Vec::from_iter(kept))[class][action].take();
    scope
}

fn split(text: &str, separator: char) -> [&str; 3] {
    let mut parts = text.splitn(3, separator);
    [(); 3].map(|()| parts.next().unwrap_or_default())
}

/// The ids that [`SETUP`] has returned, by placeholder.
struct Ids(Vec<(&'static str, String)>);

impl Ids {
    fn set_up(broker: &Broker) -> Ids {
        let mut ids = Ids(Vec::new());
        for line in SETUP.trim().lines() {
            let (request, output) = line.split_once(" => ").unwrap_or((line, ""));
            let response = ids.send(unscoped(broker, "admin"), request);
            assert!(response.status < 300, "{line}: {}", response.text());
            if let Some((name, pointer)) = output.split_once(' ') {
                let id = response.json().pointer(pointer).expect(line).to_string();
                ids.0.push((name, id.replace('"', "")));
            }
        }
        ids
    }

    fn send(&self, mut client: Client, request: &str) -> Response {
        let request =
            self.0.iter().fold(request.to_owned(), |text, (name, id)| text.replace(name, id));
        let [method, target, body] = split(&request, ' ');
        client.request(method, target, Some(body.as_bytes()))
    }
}

fn select_text(database: &Database, query: &str) -> String {
    database.client().query_one(query, &[]).unwrap().get(0)
}

fn stored_rows(database: &Database) -> String {
    let tables = "durable_queue durable_partition durable_segment durable_group durable_cursor \
                  dead_letter trace kv timer stream_query stream_state";
    let selects = tables.split(' ').map(|table| format!("SELECT one::text FROM queen.{table} one"));
    let rows = Vec::from_iter(selects).join(" UNION ALL ");
    select_text(
        database,
        &format!("SELECT string_agg(one, E'\\n' ORDER BY one) FROM ({rows}) AS stored"),
    )
}

#[test]
fn commands_need_exactly_their_permissions() {
    let database = Database::create();
    let first = start(&database);
    let ids = Ids::set_up(&first);
    // The next leader must load what the ids refer to.
    first.terminate();
    let leader = start(&database);
    let follower = start(&database);
    wait_until_formed(&[&leader, &follower]);
    assert_eq!(follower.plain_client().get("/health").json()["role"], "follower");
    let cases = CASES.trim().lines().map(|line| {
        let (needed, request) = line.split_once(" | ").unwrap();
        (Vec::from_iter(needed.split(' ')), request)
    });

    let before = stored_rows(&database);
    for (needed, request) in cases.clone() {
        for (missing, broker) in needed.iter().flat_map(|one| [(one, &follower), (one, &leader)]) {
            let response = ids.send(scoped(broker, scope_without(missing, &needed)), request);
            let text = response.text();
            assert_eq!(response.status, 403, "{request} without {missing}: {text}");
            assert_eq!(response.json()["code"], "scope_denied");
            let [_, _, name] = split(missing, '.');
            // Only these two queues are reached through ids.
            if ["hidden", "second"].contains(&name) && !request.contains(name) {
                assert!(!text.contains(name), "{request}: {text}");
            } else {
                assert!(text.contains(&format!(r#"\"{name}\""#)), "{request}: {text}");
            }
        }
    }
    assert_eq!(stored_rows(&database), before);

    for (needed, request) in cases {
        let response = ids.send(scoped(&follower, scope_of(&needed)), request);
        let text = response.text();
        assert!(response.status < 300 && !text.contains(r#""success":false"#), "{request}: {text}");
    }
}

#[test]
fn stream_query_of_another_queue_cannot_be_replaced() {
    let database = Database::create();
    let broker = start(&database);
    let register = |permissions: &[&str], source: &str| {
        let query = json!({"name": "q", "source_queue": source, "config_hash": "h", "reset": true});
        scoped(&broker, scope_of(permissions)).post("/streams/v1/queries", &query)
    };
    register(&["durable.manage.a"], "a").expect(200);
    register(&["durable.manage.b"], "b").assert_error(403, "scope_denied");
    assert_eq!(register(&["durable.manage.a", "durable.manage.b"], "b").expect(200)["reset"], true);
}

#[test]
fn concurrent_registration_cannot_replace_a_new_stream_query() {
    const BLOCKED_WRITES: &str = "SELECT count(*) FROM pg_locks \
        WHERE NOT granted AND relation = 'queen.stream_query'::regclass";
    let database = Database::create();
    let broker = start(&database);
    let register = |name: &str, source: &str| {
        let query =
            json!({"name": name, "source_queue": source, "config_hash": "h", "reset": true});
        let mut client = scoped(&broker, json!({"durable": {"manage": [source]}}));
        client.send("POST", "/streams/v1/queries", Some(query.to_string().as_bytes()));
        client
    };
    // The lock blocks the writes, but not the reads of the scope check.
    let mut lock_holder = database.client();
    lock_holder.batch_execute("BEGIN; LOCK TABLE queen.stream_query IN SHARE MODE").unwrap();
    let mut wait_for_writes = |count: i64| {
        eventually_within(WAIT_TIMEOUT, "the registrations are blocked", || {
            lock_holder.query_one(BLOCKED_WRITES, &[]).unwrap().get::<_, i64>(0) >= count
        });
    };
    let mut owner = register("q", "a");
    wait_for_writes(1);
    let mut attacker = register("q", "b");
    // The attacker's write should not start, so wait for that of a later request.
    let mut unrelated = register("other", "c");
    wait_for_writes(2);
    lock_holder.batch_execute("COMMIT").unwrap();
    attacker.read().assert_error(403, "scope_denied");
    owner.read().expect(200);
    unrelated.read().expect(200);
}

#[test]
fn group_that_pops_by_namespace_is_awaited_only_in_permitted_queues() {
    let database = Database::create();
    let broker = start(&database);
    for pattern in ["durable.consume.user.{sub}.*", "durable.consume.user.c_d"] {
        let response = scoped(&broker, scope_of(&[pattern])).get("/api/v1/pop?namespace=user");
        assert_eq!(response.status, 204);
    }
    for queue in ["user.ada.1", "user.bob.1", "user.c_d", "user.cod"] {
        let body = json!({"items": [{"queue": queue, "payload": 1}]});
        unscoped(&broker, "admin").post("/api/v1/push", &body).expect(201);
    }
    let groups = unscoped(&broker, "admin").get("/api/v1/consumer-groups").expect(200);
    let queues = groups.as_array().unwrap().iter().map(|group| group["queueName"].clone());
    assert_eq!(Vec::from_iter(queues), ["user.ada.1", "user.c_d"]);
}

#[test]
fn pop_by_namespace_reads_only_permitted_queues() {
    const POP: &str = "/api/v1/pop?namespace=user&batch=10&partitions=10&autoAck=true";
    let database = Database::create();
    let broker = start(&database);
    let push = |queue: &str| {
        let body = json!({"items": [{"queue": queue, "payload": queue}]});
        unscoped(&broker, "admin").post("/api/v1/push", &body).expect(201);
    };
    let payloads = |response: Response| {
        let body = response.expect(200);
        Vec::from_iter(body["messages"].as_array().unwrap().iter().map(|one| one["data"].clone()))
    };
    let ada = || scoped(&broker, scope_of(&["durable.consume.user.{sub}.*"]));
    push("user.bob.1");
    push("user.ada.1");
    assert_eq!(payloads(ada().get(POP)), ["user.ada.1"]);
    let groups = "SELECT string_agg(queue, ' ') FROM queen.durable_group";
    assert_eq!(select_text(&database, groups), "user.ada.1");
    assert_eq!(payloads(unscoped(&broker, "admin").get(POP)), ["user.bob.1"]);
    scoped(&broker, scope_of(&["durable.manage.*"])).get(POP).assert_error(403, "scope_denied");

    // The older long poll must neither take the message nor keep the other from being woken.
    let mut polls = [ada(), scoped(&broker, scope_of(&["durable.consume.user.bob.*"]))];
    for (client, parked) in polls.iter_mut().zip([1.0, 2.0]) {
        client.send("GET", &format!("{POP}&wait=true&timeout=60000"), None);
        eventually_within(WAIT_TIMEOUT, "the long poll is parked", || {
            broker.sample(r#"queen_parked_long_polls{queue="*"}"#) == parked
        });
    }
    push("user.bob.2");
    assert_eq!(payloads(polls[1].read()), ["user.bob.2"]);
    push("user.ada.2");
    assert_eq!(payloads(polls[0].read()), ["user.ada.2"]);
}

#[test]
fn denied_push_is_not_spooled() {
    let database = Database::create();
    let broker = start(&database);
    let pause = |enabled: bool| {
        let body = json!({"enabled": enabled});
        unscoped(&broker, "admin").post("/api/v1/system/maintenance", &body).expect(200);
    };
    let mut producer = scoped(&broker, scope_of(&["durable.produce.a"]));
    pause(true);
    let both = json!({"items": [{"queue": "a"}, {"queue": "b"}]});
    producer.post("/api/v1/push", &both).assert_error(403, "scope_denied");
    let pushed = producer.post("/api/v1/push", &json!({"items": [{"queue": "a"}]})).expect(201);
    assert_eq!(pushed[0]["status"], "buffered");
    pause(false);
    wait_until_drained(&broker);
    assert_eq!(select_text(&database, "SELECT sum(count)::text FROM queen.durable_segment"), "1");
}

#[test]
fn queue_expiry_needs_the_admin_role() {
    let database = Database::create();
    let broker = start(&database);
    let configure = |role, body: &Value| unscoped(&broker, role).post("/api/v1/configure", body);
    for body in [
        json!({"queue": "q", "options": {"queueExpiresMs": 3_600_000}}),
        json!({"queue": "q", "queueExpiresSeconds": 3_600}),
    ] {
        configure("read-write", &body).assert_error(403, "forbidden");
        configure("admin", &body).expect(200);
    }
    configure("read-write", &json!({"queue": "q", "options": {"leaseTime": 7}})).expect(200);
    configure("read-write", &json!({"queue": "q", "options": {"queueExpiresMs": null}}))
        .expect(200);
}

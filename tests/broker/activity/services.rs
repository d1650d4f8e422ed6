//! The statistics of services and topics, with callers and workers on different brokers.

use std::time::Duration;

use serde_json::{Value, json};

use super::{column, poll, push_ephemeral};
use crate::support::session::calls::{END, ERROR, FAILURE, Frame, PART, REPLY, WAIT};
use crate::support::token::{SECRET, bearer, bearer_with};
use crate::support::{Client, Database, Session, eventually};
use crate::tenant::{Tenant, has_fields, start, start_cluster};

/// Returns a session on each of the two brokers.
pub(super) fn sessions(tenant: &Tenant) -> [Session; 2] {
    [0, 1].map(|it| {
        Session::connect(Client::connect(tenant.brokers[it]), json!({"tenant": tenant.id}))
    })
}

fn error(call: &Frame, code: &str) -> Frame {
    Frame { name: code.to_owned(), ..call.answer(ERROR).with_json(json!({"error": "no"})) }
}

/// Waits until the row of a service has the `expected` fields.
#[track_caller]
pub(super) fn row(tenant: &Tenant, service: &str, expected: Value) -> Value {
    let target = format!("services?service={service}&interval=hour");
    poll(tenant, &target, |list| has_fields(&list["services"][0], &expected))
}

#[test]
fn each_call_is_counted_once_by_its_outcome() {
    let tenant = Tenant::new();
    let [mut caller, mut worker] = sessions(&tenant);
    worker.serve("s", json!({"label": "host"}));
    for code in [None, Some(""), Some("sold_out")] {
        let id = caller.call(Frame::call("s", 1));
        let call = worker.next_call();
        worker.send_data([code.map_or(call.echo(), |code| error(&call, code))]);
        caller.outcome(id);
    }
    let last_error = json!({"outcome": "application_error", "code": "sold_out"});
    row(&tenant, "s", json!({"lastError": last_error, "workers": 1, "slots": 1, "running": 0}));
    // Each broker returns the message, although only one owns the queue.
    for _ in 0..2 {
        row(&tenant, "s", json!({"lastHandlerError": {"message": "no"}}));
    }

    caller.call(Frame::call("s", 1).with_flags(PART));
    let stream = worker.next_call();
    worker.send_data([stream.answer(REPLY).with_flags(PART), stream.answer(END)]);
    let cancelled = caller.call(Frame::call("s", 1));
    let call = worker.next_call();
    caller.send_data([Frame::cancel(cancelled)]);
    worker.expect_cancel(&call);
    worker.send_data([call.echo()]);

    // This handler keeps its slot after its timeout.
    caller.request(Frame::call("s", 1).with_timeout_ms(1_000)).expect_failure(504, "timeout");
    caller
        .request(Frame::call("s", 1).with_timeout_ms(1_000))
        .expect_failure(429, "service_overloaded");
    caller.call(Frame::call("s", 1));
    let last_error = json!({"outcome": "overloaded", "code": "service_overloaded"});
    row(&tenant, "s", json!({"running": 1, "waiting": 1, "lastError": last_error}));
    worker.echo();
    worker.next_call();
    let totals =
        json!({"label": "host", "calls": 6, "failures": 2, "running": 1, "avoided": false});
    let list = row(&tenant, "s", json!({"waiting": 0, "workerList": [totals]}));
    let service = &list["services"][0];
    assert!(service["handlerMs"]["p99"].as_f64().unwrap() > 1_500.0, "{service}");
    assert!(service["waitMs"]["p99"].as_f64().unwrap() > 10.0, "{service}");
    let queue = poll(&tenant, "queues?queue=s", |list| list["total"] == 1);
    assert_eq!(queue["queues"][0]["rejected"], 0);
    worker.reset();

    let outcomes = json!({"ok": 2, "application_error": 1, "handler_error": 1, "timeout": 1, "worker_lost": 1,
        "overloaded": 1, "no_responders": 0, "rejected": 0, "cancelled": 1});
    let list = row(&tenant, "s", json!({"outcomes": outcomes, "workers": 0, "workerList": []}));
    assert!(list["history"][0]["failuresPerSecond"].is_number(), "{list}");
    assert!(list["history"][0]["durationMs"].is_object(), "{list}");
    assert_eq!(Tenant::new().get("activity/services")["total"], 0);
}

#[test]
fn cancellations_name_only_the_services_that_hang() {
    let tenant = Tenant::new();
    let [mut caller, mut worker] = sessions(&tenant);
    for name in ["chat", "closed", "hangs", "stalls"] {
        worker.serve(name, json!({"slots": 9}));
    }
    for _ in 0..3 {
        let id = caller.call(Frame::call("closed", 1));
        let call = worker.next_call();
        caller.send_data([Frame::cancel(id)]);
        worker.expect_cancel(&call);
    }
    let mut calls = Vec::new();
    for (name, flags) in [("chat", PART), ("hangs", 0), ("hangs", PART), ("stalls", PART)].repeat(3)
    {
        let id = caller.call(Frame::call(name, 1).with_flags(flags));
        let call = worker.next_call();
        if name != "hangs" {
            worker.send_data([call.reply(1).with_flags(PART)]);
            caller.outcome(id);
        }
        calls.push((name, id, call));
    }
    crate::support::poll::sleep(Duration::from_millis(800));
    for (name, id, call) in calls {
        if name == "chat" {
            worker.send_data([call.reply(2).with_flags(PART)]);
            caller.outcome(id);
        }
        caller.send_data([Frame::cancel(id)]);
        worker.expect_cancel(&call);
        worker.send_data([call.answer(FAILURE)]);
    }
    // This caller neither reads nor cancels, so the full window pauses the handler.
    caller.call(Frame::call("chat", 1).with_flags(PART).with_timeout_ms(3_000));
    let call = worker.next_call();
    worker.send_data([call.answer(REPLY).with_flags(PART).with_bytes(vec![0; 256 << 10])]);

    let outcomes = json!({"stream_cancelled": 4, "cancelled": 0, "timeout": 0});
    row(&tenant, "chat", json!({"outcomes": outcomes, "cancelledPerSecond": 0.0}));
    for name in ["closed", "stalls"] {
        row(&tenant, name, json!({"outcomes": {"cancelled": 3}}));
    }
    let list = row(&tenant, "hangs", json!({"outcomes": {"cancelled": 6}}));
    for rates in [&list["totals"], &list["services"][0]["workerList"][0], &list["history"][0]] {
        assert!(rates["cancelledPerSecond"].is_number(), "{list}");
        assert_eq!(rates["successesPerSecond"], 0.0, "{list}");
    }
    let items = tenant.get("activity/attention")["items"].take();
    assert_eq!(
        [column(&items, "queue"), column(&items, "kind")],
        [["hangs", "stalls"], ["service_timeouts"; 2]]
    );
}

#[test]
fn avoided_worker_is_listed_first_and_needs_attention() {
    let tenant = Tenant::new();
    let [mut caller, mut worker] = sessions(&tenant);
    let broken = worker.serve("s", json!({"label": "broken"}));
    for _ in 0..3 {
        let id = caller.call(Frame::call("s", 1));
        let call = worker.next_call();
        worker.send_data([error(&call, "")]);
        caller.outcome(id);
    }
    worker.serve("s", json!({"label": "good", "slots": 9}));
    let mut answer = |calls: usize| {
        let ids = caller.call_all(vec![Frame::call("s", 1); calls]);
        for _ in &ids {
            let call = worker.next_call();
            worker.send_data([if call.member == broken { error(&call, "") } else { call.echo() }]);
        }
        ids.into_iter().for_each(|id| _ = caller.outcome(id));
    };
    poll(&tenant, "attention", |list| {
        answer(100);
        list["items"][0]["cause"].to_string().contains("avoids 1 of 2 workers")
    });
    let workers =
        json!([{"label": "broken", "avoided": true}, {"label": "good", "avoided": false}]);
    let expected = json!({"avoidedWorkers": 1, "workerList": workers});
    poll(&tenant, "services?service=s", |list| {
        answer(100);
        has_fields(&list["services"][0], &expected)
    });
}

#[test]
fn counts_of_a_queue_exclude_calls_workers_and_publishes() {
    let tenant = Tenant::new();
    let [mut caller, mut worker] = sessions(&tenant);
    push_ephemeral(&tenant, "s", 1);
    let subscriber = worker.subscribe("s", json!({"credit": 1}));
    caller.publish("s", 1);
    worker.next_message(subscriber);
    worker.serve("s", json!({}));
    caller.call_all(vec![Frame::call("s", 1); 5]);
    worker.echo();
    row(&tenant, "s", json!({"running": 1, "waiting": 3}));
    poll(&tenant, "topics", |list| list["queues"][0]["delivered"] == 1);

    let list = poll(&tenant, "queues?queue=s", |list| list["queues"][0]["pushed"] == 1);
    // The subscriber is a consumer, because it also receives pushed messages.
    let expected = json!({"depth": 1, "pushed": 1, "popped": 0, "consumers": 1});
    assert!(has_fields(&list["queues"][0], &expected), "{list}");
    assert_eq!(tenant.get("ephemeral/queues/s/depth")["pending"], 1);
    assert_eq!(tenant.get("ephemeral/queues/s/members")["waitingCalls"], 3);
    assert_eq!(tenant.post("ephemeral/reset", json!({"queue": "s"})).expect(200)["dropped"], 1);
}

#[test]
fn service_or_topic_is_listed_as_a_queue_only_with_messages_or_groups() {
    let tenant = Tenant::new();
    let [mut session, _] = sessions(&tenant);
    tenant.post("ephemeral/configure", json!({"queue": "declared", "options": {}})).expect(201);
    session.request(Frame::call("declared", 1).with_timeout_ms(100));
    row(&tenant, "declared", json!({"workers": 0}));
    for name in ["service", "service.grouped", "service.pushed"] {
        session.serve(name, json!({}));
    }
    for name in ["inbox.topic", "topic", "topic.popped"] {
        session.subscribe(name, json!({}));
    }
    push_ephemeral(&tenant, "service.pushed", 1);
    tenant.get("ephemeral/pop?queue=service.grouped&group=audit");
    tenant.get("ephemeral/pop?queue=topic.popped");
    session.call(Frame::call("service.called", 1).with_flags(WAIT));
    for name in ["service", "service.called", "topic", "inbox.topic"] {
        // These names end with the session.
        session.ping();
        poll(&tenant, &format!("queues?queue={name}"), |list| list["total"] == 1);
    }
    let expected = ["declared", "service.grouped", "service.pushed", "topic.popped"];
    let list =
        poll(&tenant, "queues?sort=name", |list| column(&list["queues"], "queue") == expected);
    assert_eq!(list["inboxes"]["count"], 0);
    assert_eq!(tenant.get("ephemeral/queues")["count"], 8);
}

#[test]
fn attention_names_exactly_the_services_and_topics_that_fail() {
    let tenant = Tenant::new();
    let [mut caller, mut worker] = sessions(&tenant);
    let members =
        ["healthy", "deliberate", "throws"].map(|it| worker.serve(it, json!({"slots": 9})));
    let [mut hung, mut busy] = sessions(&tenant);
    hung.serve("hangs", json!({"slots": 2}));
    busy.serve("busy", json!({}));
    for topic in ["lossy", "prompt"] {
        tenant.post("ephemeral/configure", json!({"queue": topic, "options": {"maxLength": 50}}));
    }
    worker.subscribe("lossy", json!({"credit": 0}));
    let prompt = worker.subscribe("prompt", json!({"credit": 1_000_000}));
    let expected = [
        "no_workers",
        "failing_service",
        "service_timeouts",
        "overloaded_service",
        "lost_messages",
    ];
    let list = poll(&tenant, "attention", |list| {
        for (name, member) in ["healthy", "deliberate", "throws"].into_iter().zip(members) {
            caller.call(Frame::call(name, 1));
            let call = worker.next_call();
            assert_eq!(call.member, member);
            let code = if name == "deliberate" { "sold_out" } else { "" };
            worker.send_data([if name == "healthy" { call.echo() } else { error(&call, code) }]);
        }
        caller.call(Frame::call("busy", 1));
        let running = busy.next_call();
        let short = |name| Frame::call(name, 1).with_timeout_ms(400);
        for id in caller.call_all(["absent", "hangs", "busy"].repeat(3).into_iter().map(short)) {
            caller.outcome(id);
        }
        busy.send_data([running.echo()]);
        hung.ping();
        for topic in ["lossy", "prompt"] {
            let ids = caller.call_all(vec![Frame::publish(topic, 1); 40]);
            caller.expect_published(ids);
        }
        worker.payloads(prompt, 40);
        column(&list["items"], "kind") == expected
    });
    assert_eq!(column(&list["items"], "queue"), ["absent", "throws", "hangs", "busy", "lossy"]);
    assert_eq!(
        column(&tenant.get("activity/services?sort=name&offset=4")["services"], "service"),
        ["healthy", "throws"]
    );

    let topics = poll(&tenant, "topics?sort=lost", |list| {
        let [lossy, prompt] = [0, 1].map(|index| &list["queues"][index]);
        prompt["delivered"] == prompt["published"]
            && lossy["published"] == prompt["published"]
            && lossy["lost"].as_u64().map(|lost| lost + 50) == lossy["published"].as_u64()
    });
    assert_eq!(column(&topics["queues"], "queue"), ["lossy", "prompt"]);
    assert!(has_fields(
        &topics["queues"][0],
        &json!({"subscribers": 1, "delivered": 0, "gaps": 1})
    ));
    assert!(has_fields(&topics["queues"][1], &json!({"lost": 0, "gaps": 0})));
}

#[test]
fn only_admins_see_the_start_of_the_last_handler_error() {
    let settings =
        [("JWT_ENABLED", "on"), ("JWT_SECRET", SECRET), ("JWT_TRUST_TENANT_HEADER", "on")];
    let cluster = start_cluster(Database::create(), &settings);
    let admin = Tenant { token: Some(bearer("admin", "root")), ..Tenant::on(&cluster.brokers[0]) };
    let client =
        cluster.brokers[1].plain_client().with_header("authorization", &bearer("admin", "root"));
    let mut session = Session::connect(client, json!({"tenant": admin.id}));
    session.serve("s", json!({}));
    for (payload, message) in [
        (json!({"error": "€".repeat(200)}).to_string(), "€".repeat(170)),
        ("secret".repeat(10_000), "secret".repeat(85) + "se"),
    ] {
        session.call(Frame::call("s", 1));
        let error = session.next_call().answer(ERROR).with_bytes(payload);
        session.send_data([error]);
        row(&admin, "s", json!({"lastHandlerError": {"message": message}}));
    }
    let scoped =
        |action: &str| json!({"role": "admin", "queen_scope": {"ephemeral": {action: ["s"]}}});
    for (claims, is_shown) in [
        (json!({"role": "read-write"}), false),
        (scoped("consume"), false),
        (scoped("manage"), true),
    ] {
        for broker in &cluster.brokers {
            let token = Some(bearer_with(claims.clone()));
            let reader = Tenant { id: admin.id.clone(), token, ..Tenant::on(broker) };
            let list = row(&reader, "s", json!({"lastError": {"code": "handler_error"}}));
            assert_eq!(list.to_string().contains("secret"), is_shown, "{claims}");
        }
    }
}

#[test]
fn scope_hides_services_and_the_public_metrics_name_none() {
    let fixture =
        start(&[("JWT_ENABLED", "on"), ("JWT_SECRET", SECRET), ("JWT_TRUST_TENANT_HEADER", "on")]);
    let admin = Tenant { token: Some(bearer("admin", "root")), ..Tenant::on(&fixture.broker) };
    for queue in ["mine", "secret", "secret", "secret"] {
        admin.post("ephemeral/request", json!({"queue": queue, "payload": 1, "timeoutMs": 100}));
    }
    poll(&admin, "attention", |list| column(&list["items"], "queue") == ["secret"]);
    // Each service is reported on its own timer.
    poll(&admin, "services", |list| column(&list["services"], "service").contains(&"mine"));
    assert!(admin.get("activity/services?interval=second")["history"][0].is_object());

    let scope = json!({"ephemeral": {"produce": ["mine"]}});
    let token = bearer_with(json!({"role": "admin", "queen_scope": scope}));
    let scoped = Tenant { id: admin.id.clone(), token: Some(token), ..Tenant::on(&fixture.broker) };
    let list = scoped.get("activity/services?interval=second");
    assert_eq!(column(&list["services"], "service"), ["mine"]);
    assert_eq!(list["totals"]["callsPerSecond"], list["services"][0]["callsPerSecond"]);
    let hidden = scoped.get("activity/services?interval=second&service=secret");
    assert!(list["history"].is_null() && hidden["history"].is_null() && hidden["total"] == 0);
    assert_eq!(scoped.get("activity/attention")["items"], json!([]));
    eventually("the problem is exported", || {
        fixture.broker.metrics().contains(r#"queen_service_problems{service="*",kind="no_workers""#)
    });
    assert!(!fixture.broker.metrics().contains("secret"));
}

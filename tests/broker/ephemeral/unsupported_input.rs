//! Input that the broker would otherwise ignore gets an error that names the cause. Durable requests
//! are validated before they need a database.

use serde_json::json;

use crate::support::{BrokerBuilder, eventually};

/// Method, path below `/api/v1/`, body (`-` for none), and part of the response without its quotes.
const CASES: &str = r#"
POST push {"items":[{"queue":"q","data":1}]} send the message as payload
POST push {"items":[{"queue":"q","payload":1,"headers":{}}]} headers are not supported
POST push {"items":[{"queue":"q","payload":1,"transaction_id":"t"}]} did you mean transactionId?
POST push {"partition":"p","items":[]} unknown field partition
POST push?partition=p {"items":[]} unknown parameter partition
POST transaction {"operations":[{"type":"push","queue":"q","headers":{}}]} headers are not supported
POST transaction {"operations":[{"type":"push","queue":"q","data":1,"payload":2}]} send only one
POST transaction {"operations":[{"type":"push","partition":"p","items":[{"queue":"q"}]}]} partition does not apply
POST configure {"queue":"q","options":{"leaseTme":1}} did you mean leaseTime?
POST configure {"queue":"q","leaseTme":1} code:unknown_option
POST configure {"queue":"q","from":["a"]} fed from other queues
POST configure {"queue":"q","partitionBy":"a"} fed from other queues
POST configure {"queue":"q","options":[]} expected an object
GET pop/queue/q?consumerGroup=g&subscriptionMode=nwe - subscriptionMode must be
GET pop/queue/q?group=g - unknown parameter group
GET pop/queue/q?where=a - filters are not supported
POST ack {"transactionId":"t","partitionId":"1","status":"complete"} status must be
POST ack/batch {"acknowledgments":[{"transactionId":"t","partitionId":"1","staus":"failed"}]} did you mean status?
POST lease/l/extend {"second":5} body is not valid: unknown field second
POST fetch {"entries":[{"queue":"q","offset":0,"partiton":"p"}]} entries[0]: unknown field partiton
GET dlq?queu=q - did you mean queue?
GET resources/queues?limt=1 - did you mean limit?
GET consumer-groups?after=g - after (expected one of limit, offset, queue, search, sort, afterQueue, afterGroup)
GET consumer-groups/lagging?after=g - unknown parameter after
GET consumer-groups/g?after=q - unknown parameter after
DELETE resources/queues/q?dryRun=true - unknown parameter dryRun
PUT kv/n/k {"value":1,"forever":true,"expected":1} did you mean expect?
POST kv [{"op":"get","ns":"n","key":"k","ttlSeconds":1}] unknown field ttlSeconds
POST locks [{"op":"acquire","name":"l","ttlSeconds":1,"limt":2}] did you mean limit?
POST timers [{"op":"cancel","queue":"q","timerKey":"k","tx":"t"}] unknown field tx
POST ephemeral/push {"queue":"q","messages":[{"data":1}]} send the message as payload
POST ephemeral/push {"queue":"q","messages":[{"payload":1,"transactionId":"t"}]} unknown field transactionId
GET ephemeral/pop?queue=q&grop=g - did you mean group?
POST ephemeral/ack {"queue":"q","acks":[{"id":"i","status":"done"}]} unknown status
POST ephemeral/configure {"queue":"q","maxLength":1} unknown field maxLength
POST ephemeral/reset {"queue":"q","partition":"p"} unknown field partition
GET ephemeral/pop?queue=q&consumerGroup=g - unknown parameter consumerGroup
GET ephemeral/pop?queue=q&wait=ture - wait must be true or false
GET ephemeral/pop?queue=q&timeout=5s - timeout must be a whole number
DELETE ephemeral/queue/q?partition=p - unknown parameter partition
POST system/ephemeral {"enabled":false,"queue":"q"} unknown field queue
"#;

#[test]
fn errors_name_the_cause_and_change_nothing() {
    let broker = BrokerBuilder::any().start();
    let (queue, mut client) = (broker.queue_named("q"), broker.plain_client());
    queue.push(&[json!(1)]);
    for case in CASES.trim().lines() {
        let [method, path, body, expected] =
            Vec::from_iter(case.splitn(4, ' ')).try_into().unwrap();
        let response = client.request(
            method,
            &format!("/api/v1/{path}"),
            (body != "-").then_some(body.as_bytes()),
        );
        let text = response.text().replace(['"', '\\'], "");
        assert!(response.status == 400 && text.contains(expected), "{case}: {text}");
    }
    assert_eq!(queue.pop("batch=10").len(), 1);
}

#[test]
fn only_probes_and_metrics_ignore_unknown_parameters() {
    let broker = BrokerBuilder::any().start();
    let mut client = broker.plain_client();
    let document = client.get("/openapi.json").json();
    for (pattern, operations) in document["paths"].as_object().unwrap() {
        let is_strict = pattern.contains("/v1/") && pattern != "/api/v1/system/metrics";
        let path = pattern
            .replace("{tenant}", "00000000-0000-0000-0000-000000000001")
            .replace("{partitionId}", "1")
            .replace(['{', '}'], "");
        for method in operations.as_object().unwrap().keys() {
            let response = client.request(&method.to_uppercase(), &format!("{path}?bogus=1"), None);
            let text = response.text();
            let is_rejected = response.status == 400
                && (text.contains("bogus") || text.contains("no query string"));
            assert_eq!(is_rejected, is_strict, "{method} {pattern}: {text:.200}");
        }
    }
}

#[test]
fn unknown_variables_cause_warnings() {
    let names = ["QUEEN_SHRADS", "JWT_NONSENSE", "DATABSE_URL", "QUEEN_URL", "SORT"];
    let broker = names
        .iter()
        .fold(BrokerBuilder::any(), |builder, name| builder.set(name, "hunter2"))
        .start();
    eventually("startup is logged", || broker.output().contains("listening"));
    let output = broker.output();
    assert_eq!(names.map(|name| output.contains(name)), [true, true, true, false, false]);
    assert!(output.contains("did you mean QUEEN_SHARDS?") && !output.contains("hunter2"));
}

//! The `/api/v1/activity` routes: queues with their rates, and what needs attention.

mod attention;
mod calls;
mod connections;
mod end_users;
mod queues;
mod services;

use serde_json::{Value, json};

use crate::durable::fixture::WAIT_TIMEOUT;
use crate::support::eventually_within;
use crate::tenant::Tenant;

/// Polls a route until it has finished loading, and its response satisfies `condition`.
#[track_caller]
fn poll(tenant: &Tenant, target: &str, mut condition: impl FnMut(&Value) -> bool) -> Value {
    let mut body = Value::Null;
    eventually_within(WAIT_TIMEOUT, &format!("{target} has the expected result"), || {
        body = tenant.get(&format!("activity/{target}"));
        let is_loading = body["sampledAt"].is_null() && body["durableUnavailable"] != true;
        !is_loading && condition(&body)
    });
    body
}

fn ephemeral_messages(queue: &str, count: usize) -> Value {
    json!({"queue": queue, "messages": vec![json!({"payload": 1}); count]})
}

#[track_caller]
fn push_ephemeral(tenant: &Tenant, queue: &str, count: usize) {
    tenant.post("ephemeral/push", ephemeral_messages(queue, count)).expect(201);
}

#[track_caller]
fn push_durable(tenant: &Tenant, queue: &str, count: usize) {
    let items = vec![json!({"queue": queue, "payload": 1}); count];
    tenant.post("push", json!({"items": items})).expect(201);
}

/// The values of `field` in an array of objects, with "" for null.
fn column<'a>(rows: &'a Value, field: &str) -> Vec<&'a str> {
    rows.as_array().unwrap().iter().map(|row| row[field].as_str().unwrap_or("")).collect()
}

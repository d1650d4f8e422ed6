//! Generates a valid, extreme or malformed request for a route, from its schemas or examples.

use std::collections::{BTreeMap, BTreeSet};

use fastrand::Rng;
use serde_json::{Map, Value, json};

use super::routes::Route;
use super::state::{TENANTS, Tenant};
use super::{chance, pick};
use crate::support::encode;

/// Fields of an earlier response, by [`field_key`]. They supply ids that belong together.
pub(super) type Record = BTreeMap<String, Value>;

/// Gives `partitionId` and `partition_ids` the same key.
pub(super) fn field_key(name: &str) -> String {
    name.trim_end_matches('s').replace('_', "").to_lowercase()
}

pub(super) struct Generator<'a> {
    pub(super) rng: &'a mut Rng,
    pub(super) document: &'a Value,
    pub(super) tenant: &'a Tenant,
    pub(super) record: Record,
    /// The chance that a value is extreme or has the wrong type.
    pub(super) extreme_percent: u8,
    /// Output: the keys of the fields that were generated.
    pub(super) keys: BTreeSet<String>,
    /// Output: whether the request may wait for minutes.
    pub(super) is_long_poll: bool,
}

impl<'a> Generator<'a> {
    pub(super) fn target_and_body(&mut self, route: &'a Route) -> (String, String) {
        if !route.examples.is_empty() && chance(self.rng, 25) {
            let example = &route.examples[self.rng.usize(..route.examples.len())];
            let name = self.name();
            return (self.fill_in(&example.target, name), self.fill_in(example.body, name));
        }
        let segments = route.pattern.split('/').map(|segment| {
            if !segment.starts_with('{') {
                return segment.to_owned();
            }
            let name = segment.trim_matches(['{', '*', '}']);
            url_text(&self.value(name, &json!({"type": "string"})))
        });
        let mut target = Vec::from_iter(segments).join("/");
        let mut separator = '?';
        for parameter in items(&route.operation["parameters"]) {
            if parameter["in"] == "query" && self.includes(parameter["required"] == true) {
                let name = parameter["name"].as_str().expect("parameter name");
                let mut schema = parameter["schema"].clone();
                schema["description"] = parameter["description"].clone();
                let value = url_text(&self.value(name, &schema));
                target.push_str(&format!("{separator}{name}={value}"));
                separator = '&';
            }
        }
        let schema = &route.operation["requestBody"]["content"]["application/json"]["schema"];
        if schema.is_null() {
            return (target, String::new());
        }
        (target, self.value("", schema).to_string())
    }

    /// Replaces the placeholders of an example from `requests.txt`.
    fn fill_in(&mut self, example: &str, name: &str) -> String {
        let mut text = example.replace("victim", name);
        for (placeholder, field) in [
            ("$PARTITION", "partitionId"),
            ("$LEASE", "leaseId"),
            ("$QUERY", "query_id"),
            ("$MESSAGE", "id"),
            ("$LOCK", "token"),
        ] {
            if text.contains(placeholder) {
                let id = self.recorded(field).unwrap_or(json!(1));
                text = text.replace(placeholder, &url_text(&id));
            }
        }
        text
    }

    fn includes(&mut self, is_required: bool) -> bool {
        if is_required {
            return !chance(self.rng, self.extreme_percent / 4);
        }
        chance(self.rng, 30)
    }

    fn recorded(&mut self, name: &str) -> Option<Value> {
        let key = field_key(name);
        let value = self.record.get(&key).cloned();
        self.keys.insert(key);
        value
    }

    pub(super) fn value(&mut self, name: &str, schema: &Value) -> Value {
        if let Some(path) = schema["$ref"].as_str() {
            return self.value(name, self.document.pointer(&path[1..]).expect(path));
        }
        let alternatives = items(&schema["anyOf"]).chain(items(&schema["oneOf"]));
        if let Some(alternative) = self.rng.choice(Vec::from_iter(alternatives)) {
            return self.value(name, alternative);
        }
        let kind = schema["type"].as_str().or(schema["type"][0].as_str());
        let is_timeout = ["timeout", "timeoutMs", "maxWaitMs"].contains(&name);
        if !name.is_empty() && chance(self.rng, self.extreme_percent) {
            self.is_long_poll |= is_timeout;
            return self.extreme(name, kind, schema);
        }
        let constants = items(&schema["enum"]).chain(schema.get("const"));
        if let Some(constant) = self.rng.choice(Vec::from_iter(constants)) {
            return constant.clone();
        }
        let recorded = self.recorded(name).filter(|_| chance(self.rng, 90));
        match (kind, recorded) {
            (Some("object"), _) => self.object(schema),
            (Some("array"), _) => {
                let length = pick(self.rng, &[1, 1, 1, 2, 5]);
                Value::from_iter((0..length).map(|_| self.value(name, &schema["items"])))
            }
            (Some("string"), Some(value @ Value::String(_))) => value,
            (Some("string"), _) => self.text(name, schema).into(),
            (Some("integer"), Some(value @ Value::Number(_))) if !is_timeout => value,
            (Some("integer" | "number"), _) => pick(self.rng, &[0, 1, 1, 2, 10, 60]).into(),
            (Some("boolean"), _) => self.rng.bool().into(),
            (Some("null"), _) => Value::Null,
            // The larger size counts towards the buffer budgets.
            _ if chance(self.rng, 10) => self.tenant.marker.repeat(2_000).into(),
            _ => json!({"data": self.tenant.marker}),
        }
    }

    fn object(&mut self, schema: &Value) -> Value {
        let mut object = Map::new();
        for (name, field) in schema["properties"].as_object().into_iter().flatten() {
            let is_required = items(&schema["required"]).any(|required| required == name);
            // Nobody replies to a call, and its default timeout is longer than the test.
            if name == "timeoutMs" || self.includes(is_required) {
                object.insert(name.clone(), self.value(name, field));
            }
        }
        object.into()
    }

    /// Both tenants use the same few names for everything, so that requests conflict.
    fn name(&mut self) -> &'static str {
        let marker = self.tenant.marker;
        pick(self.rng, &["small", "small", "wide", "wide", marker])
    }

    fn text(&mut self, name: &str, schema: &Value) -> String {
        // Descriptions quote the accepted keywords and the default.
        let description = schema["description"].as_str().unwrap_or_default();
        let keywords = Vec::from_iter(description.split('`').skip(1).step_by(2));
        let key = field_key(name);
        let is_time = ["from", "to", "since"].contains(&name) || key.ends_with("timestamp");
        let text = match name {
            "tenant" => TENANTS[self.rng.usize(..TENANTS.len())].id,
            "payload" | "bytes" => "MQ==",
            _ if is_time => pick(self.rng, &["2020-01-01T00:00:00Z", "2099-01-01T00:00:00Z"]),
            _ if key.ends_with("id") => return uuid::Uuid::from_u128(self.rng.u128(..)).into(),
            _ if !keywords.is_empty() && chance(self.rng, 80) => pick(self.rng, &keywords),
            _ => self.name(),
        };
        text.to_owned()
    }

    fn extreme(&mut self, name: &str, kind: Option<&str>, schema: &Value) -> Value {
        let wrong_kind = pick(self.rng, &["string", "integer", "object", "null"]);
        let kind = kind.filter(|_| chance(self.rng, 80)).unwrap_or(wrong_kind);
        match kind {
            "integer" | "number" => match self.rng.u8(..4) {
                0 => json!(pick(self.rng, &[-1, i64::MIN, i64::MAX, 10_000, 300_000])),
                1 => json!(pick(self.rng, &[0.5, -0.0, 1e18, 1e308, 1e-308])),
                _ => json!((u64::MAX >> self.rng.u32(..64)).saturating_add(self.rng.u64(..2))),
            },
            "string" if self.rng.bool() => {
                let length = pick(self.rng, &[64, 511, 512, 513, 2_049, 70_000, 300_000]);
                "x".repeat(length).into()
            }
            "string" => {
                let names = ["", " ", "\0", "a\0b", "..", "a/b", "%", "\"\\'", "\n", "é😀", "*"];
                let times = ["0000-01-01T00:00:00Z", "9999-12-31T23:59:59Z"];
                pick(self.rng, &[&names[..], &times].concat()).into()
            }
            "array" => {
                let item = self.value(name, &schema["items"]);
                // Keeps nested arrays from multiplying.
                let length_max = 300_000 / item.to_string().len();
                let length = pick(self.rng, &[0, 100, 1_000, 1_001, 10_001]);
                vec![item; length.min(length_max)].into()
            }
            "object" => {
                let depth = pick(self.rng, &[0, 1, 115, 130]);
                (0..depth).fold(json!({}), |inner, _| json!({"unknown": inner}))
            }
            _ => Value::Null,
        }
    }
}

/// Overwrites a byte, or cuts off the end.
pub(super) fn corrupt(rng: &mut Rng, bytes: &mut Vec<u8>) {
    let Some(at) = rng.choice(0..bytes.len()) else {
        return bytes.push(b'{');
    };
    if chance(rng, 25) {
        bytes.truncate(at);
    } else {
        bytes[at] = pick(rng, b"\0\xff\r\n \"\\{}[],:%-0");
    }
}

fn items(array: &Value) -> impl Iterator<Item = &Value> {
    array.as_array().into_iter().flatten()
}

fn url_text(value: &Value) -> String {
    match value {
        Value::String(text) => encode(text),
        _ => encode(&value.to_string()),
    }
}

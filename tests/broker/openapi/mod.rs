//! The OpenAPI document, and the API reference that is generated from it.

mod reference;
mod variants;

use std::collections::BTreeSet;

use serde_json::Value;

use crate::support::{Broker, BrokerBuilder, Response};

fn entries(object: &Value) -> impl Iterator<Item = (&String, &Value)> {
    object.as_object().into_iter().flatten()
}

fn items(array: &Value) -> impl Iterator<Item = &Value> {
    array.as_array().into_iter().flatten()
}

fn alternatives(schema: &Value) -> Vec<&Value> {
    items(&schema["anyOf"]).chain(items(&schema["oneOf"])).collect()
}

fn types(schema: &Value) -> Vec<&str> {
    items(&schema["type"]).chain([&schema["type"]]).filter_map(Value::as_str).collect()
}

fn json_schema(body: &Value) -> &Value {
    &body["content"]["application/json"]["schema"]
}

pub(crate) struct Document(Value);

impl Document {
    pub(crate) fn fetch(broker: &Broker) -> Document {
        Document(broker.plain_client().get("/openapi.json").expect(200))
    }

    /// The method, path and definition of each operation. Literal segments sort before parameters.
    fn operations(&self) -> impl Iterator<Item = (String, &String, &Value)> {
        entries(&self.0["paths"]).flat_map(|(path, methods)| {
            entries(methods)
                .map(move |(method, operation)| (method.to_uppercase(), path, operation))
        })
    }

    fn resolve<'a>(&'a self, schema: &'a Value) -> &'a Value {
        schema["$ref"].as_str().map_or(schema, |path| self.0.pointer(&path[1..]).expect(path))
    }

    /// Lists the ways in which a successful request and its response differ from the document.
    pub(crate) fn mismatches(
        &self,
        method: &str,
        target: &str,
        body: &str,
        response: &Response,
    ) -> Vec<String> {
        let (path, query) = target.split_once('?').unwrap_or((target, ""));
        let matches = |pattern: &str| {
            pattern.split('/').count() == path.split('/').count()
                && pattern
                    .split('/')
                    .zip(path.split('/'))
                    .all(|(expected, actual)| expected.starts_with('{') || expected == actual)
        };
        let found =
            self.operations().find(|(other, pattern, _)| other == method && matches(pattern));
        let (Some((.., operation)), 200..300) = (found, response.status) else {
            return Vec::new();
        };
        let at = format!("{method} {target}");
        let names = query.split('&').filter_map(|pair| Some(pair.split_once('=')?.0));
        let unknown = names
            .filter(|name| !items(&operation["parameters"]).any(|known| known["name"] == *name));
        let mut errors =
            Vec::from_iter(unknown.map(|name| format!("{at}: {name} is undocumented")));
        for (part, definition, text) in [
            ("request", &operation["requestBody"], body),
            ("response", &operation["responses"][response.status.to_string()], &response.text()),
        ] {
            if let Ok(value) = serde_json::from_str(text) {
                errors.extend(self.check(
                    json_schema(definition),
                    &value,
                    &format!("{at}: {part}"),
                ));
            }
        }
        errors
    }

    /// Unlike a JSON Schema validator, this also reports fields that the schema does not mention.
    fn check(&self, schema: &Value, value: &Value, at: &str) -> Vec<String> {
        let schema = self.resolve(schema);
        let results = alternatives(schema).into_iter().map(|schema| self.check(schema, value, at));
        if let Some(closest) = results.min_by_key(Vec::len) {
            return closest;
        }
        let has_type = |name: &&str| match *name {
            "object" => value.is_object(),
            "array" => value.is_array(),
            "string" => value.is_string(),
            "boolean" => value.is_boolean(),
            "integer" => value.is_i64() || value.is_u64(),
            "number" => value.is_number(),
            _ => value.is_null(),
        };
        match &types(schema)[..] {
            [] if schema.is_null() => return vec![format!("{at} is undocumented")],
            [] => return Vec::new(),
            types if !types.iter().any(has_type) => return vec![format!("{at} is not {types:?}")],
            _ => {}
        }
        let required = items(&schema["required"]).filter_map(Value::as_str);
        let missing = required.filter(|name| value.is_object() && value.get(name).is_none());
        let mut errors = Vec::from_iter(missing.map(|name| format!("{at}.{name} is missing")));
        for (name, field) in entries(value) {
            let schema = schema["properties"].get(name).unwrap_or(&schema["additionalProperties"]);
            errors.extend(self.check(schema, field, &format!("{at}.{name}")));
        }
        errors.extend(items(value).flat_map(|item| self.check(&schema["items"], item, at)));
        errors
    }
}

#[test]
fn every_route_is_described_under_a_unique_name() {
    let document = Document::fetch(&BrokerBuilder::any().start());
    let mut ids = BTreeSet::new();
    for (method, pattern, _) in queen_server::testing::routes() {
        if !matches!(pattern.split('/').nth(1), Some("" | "dashboard" | "internal")) {
            let id =
                document.0["paths"][pattern.replace('*', "")][method.to_lowercase()]["operationId"]
                    .as_str();
            assert!(id.is_some_and(|id| ids.insert(id)), "{method} {pattern} needs its own Doc");
        }
    }
    for (name, _) in entries(&document.0["components"]["schemas"]) {
        assert!(
            !name.ends_with(char::is_numeric),
            "{name}: two types share a name; use #[schemars(rename)]"
        );
    }
}

#[test]
fn query_parameter_without_a_value_is_rejected() {
    let broker = BrokerBuilder::any().start();
    let (document, mut client) = (Document::fetch(&broker), broker.plain_client());
    let mut failures = Vec::new();
    for (method, pattern, operation) in document.operations() {
        let path = pattern.replace(['{', '}'], "");
        for parameter in items(&operation["parameters"]).filter(|it| it["in"] == "query") {
            let name = parameter["name"].as_str().unwrap();
            let schema = document.resolve(&parameter["schema"]);
            let mut values = Vec::from_iter(items(&schema["enum"]).filter_map(Value::as_str));
            values.extend(
                types(schema).contains(&"boolean").then_some(["true", "false"]).iter().flatten(),
            );
            let response = client.request(&method, &format!("{path}?{name}"), None);
            let text = response.text();
            let is_explained = text.contains(&format!("{name} needs a value; write {name}="))
                && values.iter().all(|value| text.contains(&format!("{name}={value}")));
            if response.status != 400 || !is_explained {
                failures.push(format!("{method} {path}?{name}: {} {text}", response.status));
            }
        }
    }
    assert!(failures.is_empty(), "{}", failures.join("\n"));

    let pop = "/api/v1/ephemeral/pop?queue=q";
    for query in ["&gaps", "&autoAck&batch=1", "&batch=1&auto%41ck&"] {
        client.get(&format!("{pop}{query}")).assert_error(400, "ephemeral_bad_request");
    }
    client.get(&format!("{pop}&&gaps=&autoAck=&group=&")).expect(200);
}

#[test]
fn api_reference_is_current() {
    let expected = reference::render(&Document::fetch(&BrokerBuilder::any().start()));
    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/docs/reference/api-reference.md");
    if std::env::var("UPDATE_DOCS").is_ok_and(|value| value == "1") {
        std::fs::write(path, &expected).unwrap();
    }
    assert!(
        std::fs::read_to_string(path).unwrap() == expected,
        "{path} is stale; rerun with UPDATE_DOCS=1"
    );
}

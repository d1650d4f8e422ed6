//! `GET /openapi.json`: an OpenAPI 3.1 document, generated from the route table on first use.

use std::collections::BTreeSet;
use std::sync::LazyLock;

use bytes::Bytes;
use schemars::SchemaGenerator;
use schemars::generate::SchemaSettings;
use serde_json::{Value, json};

use super::route::Route;
use super::routes::ROUTES;
use crate::monitoring::{BrokerState, LocalResponse};
use queen_api::openapi::{Doc, Tag};
use queen_api::{ApiError, ErrorBody, JSON, Request, key_without_value};
use queen_auth::TENANT_HEADER;

pub(crate) const DOC: Doc = Doc::new(Tag::System, "Get the OpenAPI document")
    .returns::<Value>()
    .bounds("The document is generated once, and all responses share it.");

pub(crate) fn get(_: &BrokerState, _: &Request<'_>) -> Result<LocalResponse, ApiError> {
    static BODY: LazyLock<Bytes> = LazyLock::new(|| document().to_string().into());
    Ok(LocalResponse::json(BODY.clone()))
}

fn document() -> Value {
    let settings = SchemaSettings::draft2020_12()
        .with(|settings| settings.definitions_path = "/components/schemas".into());
    let generator = &mut settings.into_generator();
    let mut paths = json!({});
    let mut tags = BTreeSet::new();
    for route in ROUTES {
        let Some(doc) = route.doc else { continue };
        paths[route.pattern.replace('*', "")][route.method().to_lowercase()] =
            operation(route, doc, generator);
        tags.insert(doc.tag);
    }
    let error = generator.subschema_for::<ErrorBody<'_>>();
    let mut schemas = generator.take_definitions(true);
    // Unlike those of fields, the doc comments of types are written for maintainers.
    for schema in schemas.values_mut().filter_map(Value::as_object_mut) {
        schema.remove("description");
    }
    let mut document = json!({
        "openapi": "3.1.0",
        "info": {
            "title": "Queen",
            "version": env!("CARGO_PKG_VERSION"),
            "description": "Requests with unknown fields get 400. Responses may gain fields.",
        },
        "tags": Vec::from_iter(tags.iter().map(|tag| json!({"name": tag}))),
        "paths": paths,
        "components": {
            "schemas": schemas,
            "responses": {"Error": {"description": "An error", "content": {JSON: {"schema": error}}}},
            "parameters": {"Tenant": {
                "name": TENANT_HEADER,
                "in": "header",
                "description": "Required with tenancy enabled, unless the token names the tenant.",
                "schema": {"type": "string", "format": "uuid"},
            }},
            "securitySchemes": {"token": {"type": "http", "scheme": "bearer", "bearerFormat": "JWT"}},
        },
    });
    clean_descriptions(&mut document);
    document
}

fn operation(route: &Route, doc: &Doc, generator: &mut SchemaGenerator) -> Value {
    let mut content = json!({});
    if let Some(schema) = doc.response {
        content[JSON]["schema"] = Value::from(schema(generator).ensure_object().clone());
    }
    if let Some(media_type) = doc.text_type {
        content[media_type]["schema"] = json!({"type": "string"});
    }
    let error = json!({"$ref": "#/components/responses/Error"});
    let mut operation = json!({
        "operationId": operation_id(doc.summary),
        "summary": doc.summary,
        "description": format!("{} **Bounds:** {}", doc.note, doc.bounds).trim_start(),
        "tags": [doc.tag],
        "parameters": parameters(route, doc, generator),
        "responses": {"4XX": error, "5XX": error},
    });
    for (status, meaning) in [(doc.status, "Success")].into_iter().chain(doc.other_status) {
        operation["responses"][status.to_string()] = match status {
            101 | 204 => json!({"description": meaning}),
            _ => json!({"description": meaning, "content": content}),
        };
    }
    if let Some((schema, required)) = doc.body {
        operation["requestBody"] =
            json!({"required": required, "content": {JSON: {"schema": schema(generator)}}});
    }
    if let Some(access) = route.access {
        // The empty alternative applies if authentication is disabled.
        operation["security"] = json!([{"token": [access.name()]}, {}]);
    }
    operation
}

/// Converts "Delete a queue" to `delete_queue`.
fn operation_id(summary: &str) -> String {
    let words = summary.split(' ').filter(|word| !["a", "an", "the"].contains(word));
    Vec::from_iter(words).join("_").to_lowercase()
}

fn parameters(route: &Route, doc: &Doc, generator: &mut SchemaGenerator) -> Vec<Value> {
    let in_path = route.pattern.split('/').filter(|segment| segment.starts_with('{'));
    let mut parameters = Vec::from_iter(in_path.map(|segment| {
        let name = segment.trim_matches(['{', '*', '}']);
        json!({"name": name, "in": "path", "required": true, "schema": {"type": "string"}})
    }));
    for query in doc.queries.iter().flatten() {
        let mut query = query(generator).to_value();
        for (name, schema) in query["properties"].as_object_mut().into_iter().flatten() {
            // An optional field has the type `[T, "null"]`, but a query string has no null.
            let optional_type = schema.pointer("/type/0").cloned();
            let required = optional_type.is_none() && schema.get("default").is_none();
            if let Some(optional_type) = optional_type {
                schema["type"] = optional_type;
            }
            let description =
                schema.as_object_mut().and_then(|schema| schema.remove("description"));
            parameters.push(json!({
                "name": name,
                "in": "query",
                "description": description.unwrap_or("".into()),
                "required": required,
                "schema": schema,
            }));
        }
    }
    if route.access.is_some() && doc.tag != Tag::System {
        parameters.push(json!({"$ref": "#/components/parameters/Tenant"}));
    }
    parameters
}

/// Makes the 400 for a query parameter without a value name its values, which the parsers of query
/// strings do not know. Returns other errors unchanged.
#[cold]
pub(crate) fn name_values(route: &Route, query: &[u8], err: ApiError) -> ApiError {
    let (Some(doc), Some(key), 400) = (route.doc, key_without_value(query), err.status()) else {
        return err;
    };
    let settings = SchemaSettings::default().with(|settings| settings.inline_subschemas = true);
    let parameters = parameters(route, doc, &mut settings.into_generator());
    let parameter = parameters.iter().find(|it| it["in"] == "query" && it["name"] == *key);
    let Some(schema) = parameter.map(|parameter| &parameter["schema"]) else {
        return err;
    };
    let values = match (schema["enum"].as_array(), schema["type"].as_str()) {
        (Some(values), _) => Vec::from_iter(values.iter().filter_map(Value::as_str)),
        (_, Some("boolean")) => vec!["true", "false"],
        (_, Some("integer")) => vec!["NUMBER"],
        _ => vec!["TEXT"],
    };
    let forms = Vec::from_iter(values.iter().map(|value| format!("{key}={value}")));
    ApiError { message: format!("{key} needs a value; write {}", forms.join(" or ")), ..err }
}

/// Converts rustdoc to plain Markdown, and removes empty descriptions.
fn clean_descriptions(value: &mut Value) {
    match value {
        Value::Array(items) => items.iter_mut().for_each(clean_descriptions),
        Value::Object(fields) => fields.retain(|name, field| {
            let ("description", Value::String(text)) = (name.as_str(), &mut *field) else {
                clean_descriptions(field);
                return true;
            };
            for (from, to) in [("\n", " "), ("[`", "`"), ("`]", "`"), ("`None`", "`null`")] {
                *text = text.replace(from, to);
            }
            !text.is_empty()
        }),
        _ => {}
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_documented_route_states_its_bounds() {
        let lacks_bounds = |route: &&Route| route.doc.is_some_and(|doc| doc.bounds.is_empty());
        let missing = Vec::from_iter(ROUTES.iter().filter(lacks_bounds).map(|route| route.pattern));
        assert!(missing.is_empty(), "add `Doc::bounds` to {missing:?}");
    }
}

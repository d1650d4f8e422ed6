//! The route table, joined with the OpenAPI document and the example requests.

use std::collections::BTreeMap;

use serde_json::Value;

use crate::support::Broker;
use crate::support::requests::{self, Sample};

pub(super) struct Route {
    pub(super) method: &'static str,
    pub(super) pattern: &'static str,
    /// Null if the route is not in the OpenAPI document.
    pub(super) operation: Value,
    pub(super) examples: Vec<Sample>,
}

pub(super) struct Routes {
    pub(super) document: Value,
    /// Grouped by OpenAPI tag, so that a feature with few routes gets as many requests as any other.
    pub(super) features: Vec<Vec<Route>>,
}

impl Routes {
    pub(super) fn fetch(broker: &Broker) -> Routes {
        let document = broker.plain_client().get("/openapi.json").expect(200);
        let mut features = BTreeMap::<String, Vec<Route>>::new();
        for (method, pattern, _) in queen_server::testing::routes() {
            let operation = &document["paths"][pattern.replace('*', "")][method.to_lowercase()];
            let is_example =
                |sample: &Sample| sample.method == method && matches(pattern, &sample.target);
            let feature = features.entry(operation["tags"].to_string()).or_default();
            feature.push(Route {
                method,
                pattern,
                operation: operation.clone(),
                examples: requests::listed().filter(is_example).collect(),
            });
        }
        Routes { document, features: features.into_values().collect() }
    }
}

fn matches(pattern: &str, target: &str) -> bool {
    let path = target.split('?').next().unwrap_or_default();
    let mut segments = pattern.split('/').zip(path.split('/'));
    pattern.split('/').count() == path.split('/').count()
        && segments.all(|(expected, actual)| expected.starts_with('{') || expected == actual)
}

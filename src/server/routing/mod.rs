//! The route table, and what is derived from it: matching, authorization and the OpenAPI document.

#[cfg(test)]
mod durable_routes_test;
pub(super) mod openapi;
pub(super) mod router;
pub(super) mod routes;
mod scope;

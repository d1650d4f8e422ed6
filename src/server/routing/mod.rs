//! The route table, and what is derived from it: matching, authorization and the OpenAPI document.

#[cfg(test)]
mod durable_routes_test;
pub(super) mod intent;
pub(super) mod openapi;
pub(super) mod route;
pub(super) mod router;
pub(super) mod routes;
mod scope;

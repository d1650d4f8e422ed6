//! Building blocks for route handlers: [`Request`], [`JsonResponse`], [`ApiError`] and JSON
//! helpers.
//!
//! The handlers live with their features, and `server::routing` lists them. Most use serde derive
//! through [`Request::json`] and [`JsonResponse::new`]. Push, pop and ack use the hand-written
//! helpers in `json` and `write_json`, which avoid allocation.

mod error;
pub(crate) mod json;
pub(crate) mod nesting;
mod object_writer;
pub(crate) mod openapi;
mod request;
mod response;
pub(crate) mod series;
pub(crate) mod strict_json;
pub mod timestamp;
pub mod ttl;
pub(crate) mod unknown;
pub(crate) mod write_json;

pub use error::{ApiError, ErrorEnvelope, ErrorKind, OperationError};
pub(crate) use error::{ErrorBody, ROLLED_BACK};
pub(crate) use object_writer::ObjectWriter;
pub use request::{BodyBytes, Request};
pub(crate) use request::{query_flag, query_values};
pub use response::JsonResponse;
pub(crate) use response::{JSON, write_json_response};

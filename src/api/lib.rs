//! Building blocks for route handlers: [`Request`], [`JsonResponse`], [`ApiError`] and JSON
//! helpers.
//!
//! The handlers live with their features, and `queen_server` lists them. Most use serde derive
//! through [`Request::json`] and [`JsonResponse::new`]. Push, pop and ack use the hand-written
//! helpers in `json` and `write_json`, which reduce allocation.

#![forbid(unsafe_code)]

mod body;
mod cursor;
mod error;
mod excerpt;
pub mod json;
pub mod nesting;
pub mod openapi;
pub mod raw_json;
mod reader;
mod request;
mod response;
pub mod series;
pub mod strict_json;
pub mod timestamp;
pub mod ttl;
pub mod unknown;
pub mod write_json;

pub use body::BodyBytes;
pub use cursor::Cursor;
pub use error::{
    ApiError, ErrorBody, ErrorEnvelope, ErrorKind, Failure, FieldError, OperationError, ROLLED_BACK,
};
pub use excerpt::excerpt;
pub use request::{Request, key_without_value, query_flag, query_values};
pub use response::JsonResponse;
pub use response::{JSON, write_json_response};

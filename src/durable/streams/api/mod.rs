//! Routes under `/streams/v1`, which the SDKs' stream processors call; the parent module defines
//! the terms. Their top-level JSON keys are snake_case.

pub mod claim;
pub mod cycle;
pub mod delete;
pub mod register;
pub mod state;

use crate::queue::api::validate::{name, optional_name, parse_id};
use queen_api::ApiError;

/// Parses an id. Empty text is an error; other invalid text yields `None`, which matches nothing.
fn id(field: &str, text: &str) -> Result<Option<i64>, ApiError> {
    Ok(parse_id(&name(text.into(), || field.to_owned())?))
}

/// Validates a name for which empty means absent.
fn nonempty_name(field: &str, text: Option<String>) -> Result<Option<Box<str>>, ApiError> {
    optional_name(field, text.filter(|text| !text.is_empty()))
}

//! Routes under `/api/v1/timers`, which schedule, cancel and list delayed messages, and their
//! shared validation.

pub mod browse;
pub mod queues;
pub mod schedule;
pub(crate) mod schema;

use std::sync::Arc;

use crate::queue::api::validate;
use crate::state::api::TIMERS;
use queen_api::{ApiError, Request};
use queen_types::limits::KEY_BYTES_MAX;

/// Validates a queue name, partition name or transaction id.
fn name(text: String, field: String) -> Result<Box<str>, ApiError> {
    validate::name(text.into(), || field).map_err(|err| TIMERS.invalid("bad_name", err.message))
}

fn timer_key(text: String, field: &str) -> Result<Arc<str>, ApiError> {
    if !(1..=KEY_BYTES_MAX).contains(&text.len()) || text.contains('\0') {
        return Err(TIMERS.invalid(
            "bad_key",
            format_args!("{field} must have 1 to {KEY_BYTES_MAX} bytes and no NUL"),
        ));
    }
    Ok(text.into())
}

fn queue_param(request: &Request<'_>) -> Result<Arc<str>, ApiError> {
    name(TIMERS.param(request, "queue")?, "queue".into()).map(Arc::from)
}

fn key_param(request: &Request<'_>) -> Result<Arc<str>, ApiError> {
    timer_key(TIMERS.param(request, "*timerKey")?, "timerKey")
}

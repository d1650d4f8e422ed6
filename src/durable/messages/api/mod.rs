//! Routes that read stored messages without consuming them: listing and lookup (`browse`), reading
//! by offset (`fetch`), and finding recently written partitions (`changed`).

pub(crate) mod browse;
pub(crate) mod changed;
pub(crate) mod fetch;

use schemars::JsonSchema;
use serde::Serialize;

use crate::api::ApiError;
use crate::limits::READ_ENTRIES_MAX;

/// The failure of one entry of a multi-entry request. The response status is still 200.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, JsonSchema)]
#[serde(rename_all = "SCREAMING_SNAKE_CASE")]
enum EntryError {
    UnknownTopicOrPartition,
    OffsetOutOfRange,
    BadCursor,
    WrongEncryptionKey,
    MessageDamaged,
}

fn check_entry_count(count: usize) -> Result<(), ApiError> {
    if count > READ_ENTRIES_MAX {
        return Err(ApiError::bad_request(format!(
            "entries has {count} items; send at most {READ_ENTRIES_MAX} per request"
        )));
    }
    Ok(())
}

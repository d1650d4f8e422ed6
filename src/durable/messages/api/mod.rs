//! Routes that read stored messages without consuming them: listing and lookup (`browse`), reading
//! by offset (`fetch`), and finding recently written partitions (`changed`).

pub mod browse;
pub mod changed;
pub mod fetch;

use schemars::JsonSchema;
use serde::Serialize;

use queen_api::ApiError;
use queen_types::limits::READ_ENTRIES_MAX;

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

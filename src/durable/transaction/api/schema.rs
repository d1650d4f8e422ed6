//! OpenAPI schemas of the transaction parts that are read or written without serde types.

#![expect(dead_code, reason = "only the schemas are used")]

use schemars::JsonSchema;

use super::{AckFields, Item};
use crate::kv::api::schema::{KvFailure, KvResult};
use crate::timers::api::schema::TimerResult;
use queen_api::timestamp::Timestamp;

#[derive(JsonSchema)]
#[schemars(rename_all = "camelCase")]
pub(crate) struct TransactionResponse {
    transaction_id: String,
    /// False if the transaction was rolled back.
    success: bool,
    results: Vec<OperationResult>,
    reason: Option<String>,
    error: Option<String>,
    code: Option<String>,
    #[schemars(flatten)]
    failure: KvFailure,
}

#[derive(JsonSchema)]
#[schemars(tag = "type", rename_all = "lowercase")]
pub(super) enum TransactionOperation<'a> {
    Push {
        items: Vec<Item<'a>>,
    },
    /// Has the fields of a single ack.
    Ack {
        #[schemars(flatten)]
        ack: Box<AckFields<'a>>,
    },
}

#[derive(JsonSchema)]
#[schemars(tag = "type", rename_all = "lowercase", rename_all_fields = "camelCase")]
enum OperationResult {
    Push {
        index: u32,
        success: bool,
        transaction_id: String,
        message_id: String,
        queue_name: String,
        expires_at: Option<Timestamp>,
        duplicate: Option<bool>,
    },
    Ack {
        index: u32,
        success: bool,
        transaction_id: String,
        error: Option<String>,
        dlq: bool,
    },
    Kv {
        op_index: u32,
        #[schemars(flatten)]
        result: KvResult,
    },
    Timer {
        index: u32,
        op_index: u32,
        #[schemars(flatten)]
        result: TimerResult,
    },
}

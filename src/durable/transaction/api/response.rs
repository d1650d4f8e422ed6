//! The response to a transaction. A rollback also has status 200; clients check `success`.

use schemars::JsonSchema;
use serde::Serialize;
use uuid::Uuid;

use crate::kv::api::response::{KvFailure, KvResultView};
use crate::query::api::AsString;
use crate::queue::api::ack::ack_error_message;
use crate::timers::api::schedule::TimerResultView;
use crate::types::{AckError, PushStatus, RollbackReason, TransactionOpResult, TransactionOutcome};
use queen_api::ROLLED_BACK;
use queen_api::timestamp::Timestamp;

#[derive(Serialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub(crate) struct TransactionResponse<'a> {
    transaction_id: AsString<Uuid>,
    /// False if the transaction was rolled back.
    success: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    reason: Option<&'static str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    error: Option<String>,
    // Only in the schema: `decode_array` gives some errors status 200, and those have a code.
    #[serde(skip_serializing_if = "Option::is_none")]
    code: Option<&'static str>,
    #[serde(flatten)]
    failure: Option<KvFailure<'a>>,
    results: Vec<OperationResult<'a>>,
}

impl<'a> TransactionResponse<'a> {
    pub(crate) fn new(outcome: &'a TransactionOutcome) -> Self {
        let mut response = TransactionResponse {
            transaction_id: AsString(outcome.id),
            success: outcome.result.is_ok(),
            reason: None,
            error: None,
            code: None,
            failure: None,
            results: Vec::new(),
        };
        match &outcome.result {
            Ok(results) => {
                let results = results.iter().enumerate();
                response.results =
                    results.map(|(index, result)| OperationResult::new(index, result)).collect();
            }
            Err(err) => {
                let (reason, error) = describe_rollback(err);
                response.reason = Some(reason);
                response.error = Some(format!("{error}; {ROLLED_BACK}"));
                if let RollbackReason::Precondition(failure) = err {
                    response.failure = Some(KvFailure::new(failure));
                }
            }
        }
        response
    }
}

#[derive(Serialize, JsonSchema)]
#[serde(tag = "type", rename_all = "lowercase", rename_all_fields = "camelCase")]
enum OperationResult<'a> {
    Push {
        index: usize,
        success: bool,
        transaction_id: &'a str,
        message_id: AsString<Uuid>,
        queue_name: &'a str,
        expires_at: Option<Timestamp>,
        #[serde(skip_serializing_if = "Option::is_none")]
        duplicate: Option<bool>,
        /// Likely mistakes in the item, if any.
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        warnings: Vec<&'static str>,
    },
    Ack {
        index: usize,
        success: bool,
        transaction_id: &'a str,
        error: Option<&'a str>,
        dlq: bool,
    },
    Kv {
        op_index: usize,
        #[serde(flatten)]
        result: KvResultView<'a>,
    },
    Timer {
        index: usize,
        op_index: usize,
        #[serde(flatten)]
        result: TimerResultView<'a>,
    },
}

impl<'a> OperationResult<'a> {
    fn new(index: usize, result: &'a TransactionOpResult) -> Self {
        match result {
            TransactionOpResult::Pushed { outcome } => OperationResult::Push {
                index,
                success: true,
                transaction_id: &outcome.transaction_id,
                message_id: AsString(outcome.message_id),
                queue_name: &outcome.queue,
                expires_at: outcome.expires_us.map(Timestamp),
                duplicate: matches!(outcome.status, PushStatus::Duplicate { .. }).then_some(true),
                warnings: outcome.warnings.sentences(),
            },
            TransactionOpResult::Acked { transaction_id, dead_lettered } => OperationResult::Ack {
                index,
                success: true,
                transaction_id,
                error: None,
                dlq: *dead_lettered,
            },
            TransactionOpResult::Kv(op_index, result) => OperationResult::Kv {
                op_index: *op_index,
                result: KvResultView::new(index, result),
            },
            TransactionOpResult::Timer(op_index, result) => OperationResult::Timer {
                index,
                op_index: *op_index,
                result: TimerResultView::new(result),
            },
        }
    }
}

/// Returns the `reason` and `error` of a rollback. Clients match the `QTXN` and `QDUP` prefixes.
pub(crate) fn describe_rollback(err: &RollbackReason) -> (&'static str, String) {
    match err {
        RollbackReason::Ack { index, reason, transaction_id } => {
            let cause = ack_error_message(*reason);
            let text =
                format!("QTXN ack of {transaction_id:?} (result {index}) was rejected: {cause}");
            ("rejected_ack", text)
        }
        RollbackReason::Precondition(failure) => {
            let name = failure.result.name;
            let key = &failure.result.key;
            let text = format!("kv_precondition_failed: the required {name} of {key:?} failed");
            ("kv_precondition", text)
        }
        RollbackReason::Lease { lease_id } => {
            let cause = ack_error_message(AckError::Lease);
            let text = format!("QTXN required lease {lease_id:?}: {cause}");
            ("rejected_ack", text)
        }
        RollbackReason::Duplicate { index, transaction_id } => {
            let text = format!(
                "QDUP push of {transaction_id:?} (result {index}): a message with this \
                  transactionId already exists"
            );
            ("duplicate", text)
        }
    }
}

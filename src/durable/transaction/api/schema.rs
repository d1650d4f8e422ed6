//! OpenAPI schema of a push or ack in a transaction, which is read without serde types.

#![expect(dead_code, reason = "only the schema is used")]

use schemars::JsonSchema;

use super::{AckFields, Item};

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

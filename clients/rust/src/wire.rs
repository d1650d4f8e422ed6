//! The request/reply envelope and the broker's responses.

use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;

use crate::Error;

#[derive(Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Request<Id, Name, Data> {
    pub(crate) id: Id,
    pub(crate) reply_to: Name,
    pub(crate) timeout_ms: Option<u64>,
    pub(crate) data: Option<Data>,
}

#[derive(Serialize, Deserialize)]
pub(crate) struct Reply<Id, Data> {
    pub(crate) id: Id,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) data: Option<Data>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) error: Option<String>,
}

#[derive(Deserialize)]
pub(crate) struct Exchanged<'a> {
    #[serde(borrow)]
    pub(crate) pushes: Vec<Part<'a>>,
    pub(crate) pop: Option<Part<'a>>,
}

/// The result of one push or pop, or the body of an error response.
#[derive(Default, Deserialize)]
#[serde(default)]
pub(crate) struct Part<'a> {
    pub(crate) status: u16,
    pub(crate) code: String,
    pub(crate) error: String,
    #[serde(borrow)]
    pub(crate) messages: Vec<Popped<'a>>,
}

#[derive(Deserialize)]
pub(crate) struct Popped<'a> {
    #[serde(borrow)]
    pub(crate) payload: &'a RawValue,
}

impl Part<'_> {
    pub(crate) fn check(&self) -> Result<(), Error> {
        match (self.status, self.code.as_str()) {
            (200..300, _) => Ok(()),
            // For example, a proxy's HTML error page.
            (status, "") => Err(Error::OutcomeUnknown(format!("status {status}"))),
            (_, "outcome_unknown" | "ephemeral_forward_failed") => {
                Err(Error::OutcomeUnknown(self.error.clone()))
            }
            (status, code) => Err(Error::Rejected {
                status,
                code: code.to_owned(),
                message: self.error.clone(),
            }),
        }
    }
}

pub(crate) fn encode(value: &impl Serialize) -> Result<Vec<u8>, Error> {
    let mut json = Vec::with_capacity(512);
    serde_json::to_writer(&mut json, value).map_err(Error::invalid)?;
    Ok(json)
}

pub(crate) fn error_reply(id: &RawValue, text: &str) -> Vec<u8> {
    format!(r#"{{"id":{id},"error":{}}}"#, serde_json::json!(text)).into()
}

/// Treats an absent value as `null`.
pub(crate) fn decode<'a, T: Deserialize<'a>>(json: Option<&'a RawValue>) -> Result<T, Error> {
    serde_json::from_str(json.map_or("null", RawValue::get)).map_err(Error::invalid)
}

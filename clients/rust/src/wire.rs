//! The request/reply envelope and the broker's responses.

use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;

use crate::Error;

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Request<'a, Data> {
    pub(crate) id: u64,
    pub(crate) reply_to: &'a str,
    pub(crate) timeout_ms: u64,
    pub(crate) data: Data,
}

#[derive(Serialize)]
pub(crate) struct Reply<'a, Data> {
    pub(crate) id: &'a RawValue,
    pub(crate) data: Data,
}

/// A received request or reply. A published message has only `data`.
#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Envelope<'a> {
    #[serde(borrow)]
    pub(crate) id: Option<&'a RawValue>,
    pub(crate) reply_to: Option<String>,
    pub(crate) timeout_ms: Option<u64>,
    pub(crate) data: Option<&'a RawValue>,
    pub(crate) error: Option<&'a RawValue>,
}

#[derive(Deserialize)]
pub(crate) struct Exchanged<Payload> {
    pub(crate) pushes: Vec<Part<()>>,
    pub(crate) pop: Option<Part<Payload>>,
}

/// The result of one push or pop, or the body of an error response.
#[derive(Default, Deserialize)]
pub(crate) struct Part<Payload> {
    #[serde(default)]
    pub(crate) status: u16,
    #[serde(default)]
    pub(crate) code: String,
    #[serde(default)]
    pub(crate) error: String,
    #[serde(default = "Vec::new")]
    pub(crate) messages: Vec<Popped<Payload>>,
}

#[derive(Deserialize)]
pub(crate) struct Popped<Payload> {
    pub(crate) payload: Payload,
}

/// Parses the response to an exchange, usually in one pass. A malformed envelope becomes empty.
pub(crate) fn parse_exchange(body: &[u8], has_envelopes: bool) -> Option<Exchanged<Envelope<'_>>> {
    let json = str::from_utf8(body).ok()?;
    if has_envelopes && let Ok(response) = serde_json::from_str(json) {
        return Some(response);
    }
    let Exchanged::<&RawValue> { pushes, pop } = serde_json::from_str(json).ok()?;
    let parse = |Popped { payload }| Popped {
        payload: if has_envelopes {
            decode(Some(payload)).unwrap_or_default()
        } else {
            Envelope { data: Some(payload), ..Envelope::default() }
        },
    };
    let pop = pop.map(|part| Part {
        status: part.status,
        code: part.code,
        error: part.error,
        messages: part.messages.into_iter().map(parse).collect(),
    });
    Some(Exchanged { pushes, pop })
}

impl<Payload> Part<Payload> {
    pub(crate) fn check(&self) -> Result<(), Error> {
        match (self.status, self.code.as_str()) {
            (200..300, _) => Ok(()),
            // For example, a proxy's HTML error page.
            (status, "") => Err(Error::OutcomeUnknown(format!("status {status}"))),
            (_, "outcome_unknown" | "ephemeral_forward_failed") => {
                Err(Error::OutcomeUnknown(self.error.clone()))
            }
            (status, code) => {
                Err(Error::Rejected { status, code: code.to_owned(), message: self.error.clone() })
            }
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

//! Logs one line for each request to an [audited](Route::audited) route.
//!
//! Only the broker that has the client's connection does so, wherever the request is executed.

use std::cell::RefCell;
use std::sync::Arc;

use hashbrown::HashMap;

use crate::routing::route::Route;
use queen_api::Request;
use queen_types::limits::UNBUDGETED_BYTES;
use queen_types::{ClientAddress, RequestId, TenantId};

/// The administrative requests of one core that have no result yet.
#[derive(Default)]
pub(super) struct AuditLog {
    pending: RefCell<HashMap<RequestId, Change>>,
}

struct Change {
    subject: Option<Arc<str>>,
    tenant: TenantId,
    address: Option<ClientAddress>,
    request: String,
    /// Names the queue or the new setting on many routes.
    body: String,
}

impl AuditLog {
    #[cold]
    pub(super) fn begin(
        &self,
        request_id: RequestId,
        route: &Route,
        request: &Request<'_>,
        address: Option<ClientAddress>,
    ) {
        let (path, query) = (bounded_text(request.raw_path), bounded_text(request.raw_query));
        let separator = if query.is_empty() { "" } else { "?" };
        let change = Change {
            subject: request.principal.subject().cloned(),
            tenant: request.tenant,
            address,
            request: format!("{} {path}{separator}{query}", route.method()),
            body: bounded_text(request.body.text),
        };
        self.pending.borrow_mut().insert(request_id, change);
    }

    /// Called at the end of any request. `response` starts with its status line, and is `None` if
    /// the client has left.
    #[inline]
    pub(super) fn finish(&self, request_id: RequestId, response: Option<&[u8]>) {
        if !self.pending.borrow().is_empty() {
            self.write_line(request_id, response);
        }
    }

    #[cold]
    fn write_line(&self, request_id: RequestId, response: Option<&[u8]>) {
        let Some(change) = self.pending.borrow_mut().remove(&request_id) else {
            return;
        };
        let status = response.and_then(|bytes| bytes.split(u8::is_ascii_whitespace).nth(1));
        let result = String::from_utf8_lossy(status.unwrap_or(b"unknown"));
        // A rejected body can be anything, such as a payload that was sent to the wrong route.
        let shows_body = !change.body.is_empty() && !result.starts_with('4');
        // Padding could hide the queue's name in a body that was cut, but the response repeats it.
        let response = response.filter(|_| change.body.len() >= UNBUDGETED_BYTES).map(bounded_text);
        // The logger quotes and escapes a `str`, but not a field with `%`.
        tracing::info!(
            target: "audit",
            subject = change.subject.as_deref().unwrap_or_default(),
            tenant = %change.tenant,
            address = change.address.map(tracing::field::display),
            %result,
            request = change.request.as_str(),
            body = shows_body.then_some(change.body.as_str()),
            response,
            "administrative change"
        );
    }
}

fn bounded_text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(&bytes[..bytes.len().min(UNBUDGETED_BYTES)]).into_owned()
}

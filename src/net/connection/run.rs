//! A *run* is a sequence of complete requests in the input whose heads differ only in their length.
//! Their head is parsed once, and the service can route and authorize it once.

use std::ops::Range;

use super::ConnectionTask;
use crate::registry::{HandleOf, Shared};
use crate::{Body, HttpService};
use queen_http::{Head, HeadPattern, ResponseStyle};
use queen_types::{RequestId, RequestTag};

/// Gives [`HttpService::call_run`] the requests of a run, as far as the connection's limits allow.
pub struct Run<'a, S: HttpService> {
    core: &'a Shared<S>,
    handle: &'a HandleOf<S>,
    head: &'a Head<'a>,
    pattern: HeadPattern<'a>,
    style: ResponseStyle,
    /// Starts with the next request.
    input: &'a [u8],
    /// The body of that request, if it belongs to the run.
    next_body: Option<Range<usize>>,
    /// The size of the largest request that has been taken.
    largest_bytes: usize,
}

impl<S: HttpService> ConnectionTask<S> {
    /// Passes the next request of the input to the service, with those of its run that the service
    /// takes. Returns the size of them all, and of the largest.
    #[inline]
    pub(super) fn call_buffered(&self, head: &Head<'_>, body: Range<usize>) -> (usize, usize) {
        let (input, end) = (self.input.unread(), body.end);
        self.call_run(head, body.clone()).unwrap_or_else(|| {
            self.call(head, Body::Borrowed(&input[body]), None, end == input.len());
            (end, end)
        })
    }

    /// Returns `None` if the request starts no run, or the service has taken none of it.
    #[inline]
    fn call_run(&self, head: &Head<'_>, body: Range<usize>) -> Option<(usize, usize)> {
        let (core, handle, input) = (&*self.core, &*self.handle, self.input.unread());
        if body.end == input.len() || !core.service().takes_runs(head) {
            return None;
        }
        let stays_open = head.keep_alive && !core.is_stopping() && handle.expired.get().is_none();
        let pattern = HeadPattern::of(head, body.start)?;
        pattern.find_body(&input[body.end..]).filter(|_| stays_open && handle.is_admitted.get())?;
        let (style, next_body) = (ResponseStyle::of(head), Some(body));
        let mut run =
            Run { core, handle, head, pattern, style, input, next_body, largest_bytes: 0 };
        core.service().call_run(head, &mut run);
        let taken_bytes = input.len() - run.input.len();
        (taken_bytes > 0).then_some((taken_bytes, run.largest_bytes))
    }
}

impl<'a, S: HttpService> Run<'a, S> {
    /// Takes the next request, and returns its id and body. It is then pending like one that
    /// [`HttpService::call`] has reported as [`Brief`](crate::Disposition::Brief).
    #[inline]
    pub fn take(&mut self, tag: impl FnOnce() -> RequestTag) -> Option<(RequestId, &'a [u8])> {
        let range = self.next_body.take()?;
        let (request, rest) = self.input.split_at(range.end);
        let body = &request[range];
        let mut outbox = self.handle.outbox.borrow_mut();
        let is_allowed = body.len() as u64 <= self.core.settings.max_body_bytes
            && !self.core.service().is_expensive(self.head, body)
            && outbox.accepts_requests()
            && self.core.connection_budget.allows_pipelining(self.handle.charge.tenant());
        if !is_allowed {
            return None;
        }
        self.input = rest;
        self.next_body = self.pattern.find_body(rest);
        self.largest_bytes = self.largest_bytes.max(request.len());
        Some((self.handle.request_id(outbox.add_brief(self.style, tag())), body))
    }
}

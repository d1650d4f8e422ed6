//! The handler that the current thread is running. Its calls inherit its deadline, cancellation
//! and trace context.
//!
//! A task that a handler spawns is polled outside it, and inherits nothing.

use std::cell::RefCell;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;

use tokio::sync::watch;
use tokio::time::Instant;

use crate::{Error, HandlerError, Headers};

thread_local! {
    static CURRENT: RefCell<Option<Parent>> = const { RefCell::new(None) };
}

pub(crate) struct Parent {
    pub(crate) worker_id: usize,
    /// The job of a queue has none.
    pub(crate) deadline: Option<Instant>,
    /// Only for a blocking handler, because an asynchronous one is dropped with its calls.
    pub(crate) cancellation: Option<Cancellation>,
    pub(crate) trace: Option<TraceContext>,
}

/// The headers of W3C Trace Context that a call has.
#[derive(Clone)]
pub(crate) struct TraceContext(Arc<Headers>);

impl TraceContext {
    pub(crate) fn of(headers: &Headers) -> Option<TraceContext> {
        // An end user chooses the values, and must not be able to make a nested call invalid.
        let valid = |name: &str| {
            let value = find(headers, name).filter(|value| (1..=512).contains(&value.len()))?;
            value
                .bytes()
                .all(|byte| matches!(byte, b' '..=b'~'))
                .then(|| (name.into(), value.clone()))
        };
        let mut trace = Headers::from([valid("traceparent")?]);
        trace.extend(valid("tracestate"));
        Some(TraceContext(Arc::new(trace)))
    }
}

fn find<'a>(headers: &'a Headers, name: &str) -> Option<&'a String> {
    headers.iter().find_map(|(key, value)| key.eq_ignore_ascii_case(name).then_some(value))
}

/// Its sender is dropped to cancel a blocking handler.
#[derive(Clone, Debug)]
pub(crate) struct Cancellation(pub(crate) watch::Receiver<()>);

impl Cancellation {
    pub(crate) fn is_cancelled(&self) -> bool {
        self.0.has_changed().is_err()
    }
}

impl Parent {
    /// Runs code of the application, and turns a panic into an error. The panic hook has already
    /// printed its location.
    pub(crate) fn enter<T>(self, action: impl FnOnce() -> T) -> Result<T, HandlerError> {
        let outer = CURRENT.replace(Some(self));
        let result = catch_unwind(AssertUnwindSafe(action));
        CURRENT.set(outer);
        result.map_err(|panic| {
            let text = panic.downcast_ref::<String>().map(String::as_str);
            let text = text.or(panic.downcast_ref::<&str>().copied()).unwrap_or("no message");
            format!("the handler panicked: {text}").into()
        })
    }

    pub(crate) fn belongs_to(worker_id: usize) -> bool {
        CURRENT.with_borrow(|parent| parent.as_ref().is_some_and(|it| it.worker_id == worker_id))
    }

    pub(crate) fn deadline() -> Option<Instant> {
        CURRENT.with_borrow(|parent| parent.as_ref()?.deadline)
    }

    pub(crate) fn cancellation() -> Option<Cancellation> {
        CURRENT.with_borrow(|parent| parent.as_ref()?.cancellation.clone())
    }

    /// A call with its own `traceparent` may belong to another trace, so it gets no `tracestate`.
    pub(crate) fn add_trace_context(headers: &mut Headers) {
        let trace = CURRENT.with_borrow(|parent| parent.as_ref()?.trace.clone());
        let (Some(trace), None) = (trace, find(headers, "traceparent")) else { return };
        for (name, value) in trace.0.iter() {
            if find(headers, name).is_none() {
                headers.insert(name.clone(), value.clone());
            }
        }
    }
}

pub(crate) async fn unless_cancelled<T>(
    cancellation: Option<Cancellation>,
    call: impl Future<Output = Result<T, Error>>,
) -> Result<T, Error> {
    match cancellation {
        None => call.await,
        Some(mut parent) => unless(parent.0.changed(), call).await.ok_or(Error::Cancelled)?,
    }
}

/// Returns `None` if `cancelled` completes first.
pub(crate) async fn unless<T>(
    cancelled: impl Future,
    future: impl Future<Output = T>,
) -> Option<T> {
    tokio::select! {
        biased;
        _ = cancelled => None,
        output = future => Some(output),
    }
}

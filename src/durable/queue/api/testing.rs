//! Helpers for unit tests of request decoders.

use std::fmt::Debug;

use queen_api::{ApiError, ErrorKind, Request};

/// Calls `decode` with a request whose `{group}` is `g` and whose `{queue}` is `q`.
pub(crate) fn with_request<T>(
    query: &str,
    body: &str,
    decode: impl FnOnce(&Request<'_>) -> T,
) -> T {
    let target = format!("/g/q?{query}");
    decode(&Request::for_test("/{group}/{queue}", &target, body))
}

/// Asserts a 400 `bad_request` whose message contains `expected`.
#[track_caller]
pub(crate) fn assert_rejected(result: Result<impl Debug, ApiError>, expected: &str) {
    let err = result.expect_err(expected);
    assert_eq!(err.kind, ErrorKind::BadRequest);
    assert!(err.message.contains(expected), "no {expected:?} in {err:?}");
}

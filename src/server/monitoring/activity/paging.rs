//! Selects one page of a sorted listing. Each broker returns its rows up to the end of the page.

use std::cmp::Ordering;

use queen_api::ApiError;

const ROWS_MAX: usize = 1_000;
const DEFAULT_LIMIT: u32 = 50;

#[derive(Clone, Copy, Default)]
pub(super) struct Paging {
    start: usize,
    end: usize,
}

impl Paging {
    pub(super) fn new(offset: Option<u32>, limit: Option<u32>) -> Result<Paging, ApiError> {
        let start = offset.unwrap_or(0) as usize;
        if start + limit.unwrap_or(1) as usize > ROWS_MAX || limit == Some(0) {
            return Err(ApiError::bad_request(
                "limit must be positive, and offset plus limit at most 1000; use search or another sort",
            ));
        }
        Ok(Paging { start, end: ROWS_MAX.min(start + limit.unwrap_or(DEFAULT_LIMIT) as usize) })
    }

    /// Keeps the rows up to the end of the page, in any order.
    pub(super) fn keep_to_end<T>(self, rows: &mut Vec<T>, compare: impl Fn(&T, &T) -> Ordering) {
        if rows.len() > self.end {
            rows.select_nth_unstable_by(self.end, compare);
            rows.truncate(self.end);
        }
    }

    /// Keeps the rows of the page, in order.
    pub(super) fn keep_page<T>(self, rows: &mut Vec<T>, compare: impl Fn(&T, &T) -> Ordering) {
        rows.sort_by(compare);
        rows.truncate(self.end);
        rows.drain(..self.start.min(rows.len()));
    }
}

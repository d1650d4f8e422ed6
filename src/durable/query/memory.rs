//! Limits the memory that one query holds, and counts it against its tenant's share of the response
//! budget.

use std::ops::Range;

use tokio_postgres::Row;

use super::{QueryError, QueryResult};
use queen_types::limits::MEDIUM_BUFFER_BYTES;
use queen_types::{BufferCharge, TenantBudget};

/// The rows that a query may hold besides its largest one, which can be a message of any size.
pub(super) const RESULT_BYTES_MAX: usize = 32 << 20;

/// Larger than a medium buffer, so that queries leave the budget's reserve for those alone.
const CHARGE_STEP_BYTES: usize = 2 * MEDIUM_BUFFER_BYTES;

pub(super) struct QueryMemory<'a> {
    budget: TenantBudget<'a>,
    held_bytes: usize,
    largest_row_bytes: usize,
    /// The first MiB is free, so that ordinary reads succeed while the budget is full.
    covered_bytes: usize,
    charges: Vec<BufferCharge>,
}

impl QueryMemory<'_> {
    pub(super) fn new(budget: TenantBudget<'_>) -> QueryMemory<'_> {
        QueryMemory {
            budget,
            held_bytes: 0,
            largest_row_bytes: 0,
            covered_bytes: MEDIUM_BUFFER_BYTES,
            charges: Vec::new(),
        }
    }

    pub(super) fn reserve_row(&mut self, row: &Row) -> QueryResult<()> {
        let bytes = row_bytes(row);
        self.largest_row_bytes = self.largest_row_bytes.max(bytes);
        self.reserve(bytes)
    }

    pub(super) fn reserve(&mut self, bytes: usize) -> QueryResult<()> {
        if self.held_bytes + bytes > RESULT_BYTES_MAX + self.largest_row_bytes {
            return Err(QueryError::TooLarge);
        }
        self.held_bytes += bytes;
        self.cover(self.held_bytes)
    }

    /// Charges the budget for `total_bytes`. Only the first charge can fail, because a result that
    /// exceeds a small budget would otherwise be rejected for its own charges.
    pub(super) fn cover(&mut self, total_bytes: usize) -> QueryResult<()> {
        if total_bytes <= self.covered_bytes {
            return Ok(());
        }
        let bytes = CHARGE_STEP_BYTES.max(total_bytes - self.covered_bytes);
        if self.charges.is_empty() && !self.budget.allows(bytes) {
            return Err(QueryError::BudgetFull);
        }
        self.charges.push(self.budget.charge(bytes));
        self.covered_bytes += bytes;
        Ok(())
    }

    pub(super) fn release(&mut self, rows: &[Row]) {
        self.held_bytes -= rows.iter().map(row_bytes).sum::<usize>();
    }
}

/// The memory that a row occupies: its wire data and the driver's byte range for each column.
pub(super) fn row_bytes(row: &Row) -> usize {
    size_of::<Row>() + row.raw_size_bytes() + row.len() * size_of::<Option<Range<usize>>>()
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;
    use queen_types::{BufferBudget, TenantId};

    #[test]
    fn a_large_result_is_charged_until_its_query_ends() {
        let budget = BufferBudget::new(MEDIUM_BUFFER_BYTES);
        let mut large = QueryMemory::new(budget.for_tenant(None));
        for _ in 0..4 {
            large.reserve(RESULT_BYTES_MAX / 4).unwrap();
        }
        assert_eq!(budget.used_bytes(), RESULT_BYTES_MAX - MEDIUM_BUFFER_BYTES);
        assert_matches!(large.reserve(1), Err(QueryError::TooLarge));

        let mut other = QueryMemory::new(budget.for_tenant(None));
        other.reserve(MEDIUM_BUFFER_BYTES).unwrap();
        assert_matches!(other.reserve(1), Err(QueryError::BudgetFull));
        drop(large);
        assert_eq!(budget.used_bytes(), 0);
    }

    #[test]
    fn the_queries_of_one_tenant_leave_room_for_others() {
        let budget = BufferBudget::with_tenancy(RESULT_BYTES_MAX, true);
        let query = |tenant| QueryMemory::new(budget.for_tenant(TenantId::from_u128(tenant)));
        let mut large = query(1);
        large.reserve(RESULT_BYTES_MAX / 2).unwrap();
        assert_matches!(query(1).reserve(CHARGE_STEP_BYTES), Err(QueryError::BudgetFull));
        query(2).reserve(CHARGE_STEP_BYTES).unwrap();
    }
}

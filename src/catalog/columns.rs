//! Reads the columns that several catalog tables have.

use tokio_postgres::{Error, Row};
use uuid::Uuid;

use queen_types::TenantId;

pub(super) fn tenant_of(row: &Row) -> Result<TenantId, Error> {
    let tenant: Uuid = row.try_get("tenant")?;
    Ok(TenantId::from_u128(tenant.as_u128()))
}

/// Reads a nullable, non-negative column.
pub(super) fn limit_of(row: &Row, column: &str) -> Result<Option<u64>, Error> {
    Ok(row.try_get::<_, Option<i64>>(column)?.map(unsigned))
}

/// Converts a column that the schema constrains to be non-negative.
pub(super) fn unsigned(number: i64) -> u64 {
    u64::try_from(number).unwrap_or(0)
}

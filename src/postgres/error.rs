//! Classifies database errors by how the caller should recover.

use std::error::Error as _;

use tokio_postgres::Error;
use tokio_postgres::error::{DbError as ServerError, SqlState};

/// A failed database operation. Messages never contain passwords or the server's address.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum DbError {
    /// This broker's term (its period as leader) has ended, so the database rejected the
    /// transaction. Nothing was written.
    #[error("this broker is no longer the leader; retry shortly")]
    Fenced,
    /// The connection failed or was lost; reconnect and retry. A write in progress may or may not
    /// have committed.
    #[error("{reason}")]
    Connection { reason: String },
    /// The server's version, settings or schema are unsupported; retrying will not help.
    #[error("{reason}")]
    Incompatible { reason: String },
    /// The statement failed and was rolled back. The session remains usable.
    #[error("{reason}")]
    Statement {
        reason: String,
        /// Whether the cause is transient, such as a full disk, a read-only server or a lock
        /// timeout.
        retryable: bool,
        /// `None` unless the server has reported the error.
        sqlstate: Option<SqlState>,
    },
}

impl From<Error> for DbError {
    fn from(err: Error) -> DbError {
        DbError::from_driver(&err)
    }
}

impl DbError {
    /// Whether a write that failed with this error may have been committed.
    pub fn outcome_unknown(&self) -> bool {
        matches!(self, DbError::Connection { .. })
    }

    /// Whether the statement failed because the server has no disk space left.
    pub fn is_disk_full(&self) -> bool {
        matches!(self, DbError::Statement { sqlstate: Some(SqlState::DISK_FULL), .. })
    }

    /// Whether the statement failed because its session cannot write. A session keeps the default
    /// that it started with, so only a new one can tell whether that has ended.
    pub fn is_read_only(&self) -> bool {
        matches!(
            self,
            DbError::Statement { sqlstate: Some(SqlState::READ_ONLY_SQL_TRANSACTION), .. }
        )
    }

    pub fn connection(reason: impl Into<String>) -> DbError {
        let reason = reason.into();
        DbError::Connection { reason }
    }

    pub fn incompatible(reason: impl Into<String>) -> DbError {
        let reason = reason.into();
        DbError::Incompatible { reason }
    }

    pub(crate) fn from_driver(error: &Error) -> DbError {
        // Raised by `queen.check_term`.
        if error.code().is_some_and(|state| state.code() == "QN001") {
            return DbError::Fenced;
        }
        let reason = error_text(error);
        let Some(server_error) = error.as_db_error() else {
            // An encoding error means that nothing was sent. Any other client error is fatal to the
            // connection. The driver hides the kind, so `sessions::errors` tests its wording.
            let unsent = error.to_string().contains("error encoding")
                || error.to_string().contains("error serializing");
            return if unsent {
                DbError::Statement { reason, retryable: false, sqlstate: None }
            } else {
                DbError::Connection { reason }
            };
        };
        let sqlstate = Some(server_error.code().clone());
        match classify(server_error.code().code()) {
            Kind::Connection => DbError::Connection { reason },
            _ if is_fatal(server_error) => DbError::Connection { reason },
            Kind::Transient => DbError::Statement { reason, retryable: true, sqlstate },
            Kind::Statement => DbError::Statement { reason, retryable: false, sqlstate },
        }
    }
}

fn is_fatal(server_error: &ServerError) -> bool {
    use tokio_postgres::error::Severity;
    match server_error.parsed_severity() {
        Some(severity) => matches!(severity, Severity::Fatal | Severity::Panic),
        None => matches!(server_error.severity(), "FATAL" | "PANIC"),
    }
}

/// The category of a SQLSTATE, which determines the [`DbError`] variant.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kind {
    /// The session is closing, or its prepared statements are invalid.
    Connection,
    /// The statement may succeed if it is retried.
    Transient,
    /// The statement would fail again.
    Statement,
}

/// Maps a SQLSTATE (PostgreSQL manual, "Error Codes").
fn classify(code: &str) -> Kind {
    match code {
        // Server shutdown or session termination.
        "57P01" | "57P02" | "57P03" | "57P04" | "57P05" | "25P03" | "25P04" => Kind::Connection,
        // The schema was dropped or changed.
        "3F000" | "42P01" | "42703" | "42883" | "0A000" | "26000" => Kind::Connection,
        // Read-only server, missing privilege, cancellation or statement timeout, lock timeout.
        "25006" | "42501" | "57014" | "55P03" => Kind::Transient,
        // Insufficient resources, system errors, deadlocks and serialization failures.
        code if code.starts_with("53") || code.starts_with("58") || code.starts_with("40") => {
            Kind::Transient
        }
        code if code.starts_with("08") => Kind::Connection,
        _ => Kind::Statement,
    }
}

/// Formats an error with its detail, hint and SQLSTATE, or with its chain of causes.
pub(crate) fn error_text(error: &Error) -> String {
    if let Some(server_error) = error.as_db_error() {
        let mut text = server_error.message().to_owned();
        // The detail of a constraint violation quotes the row, which may contain a payload.
        let detail =
            server_error.detail().filter(|_| !server_error.code().code().starts_with("23"));
        for extra in [detail, server_error.hint()].into_iter().flatten() {
            text.push_str(": ");
            text.push_str(extra);
        }
        text.push_str(&format!(" (SQLSTATE {})", server_error.code().code()));
        return text;
    }
    let mut text = error.to_string();
    let mut cause = error.source();
    while let Some(source) = cause {
        text.push_str(": ");
        text.push_str(&source.to_string());
        cause = source.source();
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn classifies_sqlstates() {
        for code in ["53100", "53200", "25006", "55P03", "57014", "40P01", "58030", "42501"] {
            assert_eq!(classify(code), Kind::Transient, "{code}");
        }
        for code in ["57P01", "42P01", "3F000", "08006"] {
            assert_eq!(classify(code), Kind::Connection, "{code}");
        }
        for code in ["23514", "22021", "42601", "P0001"] {
            assert_eq!(classify(code), Kind::Statement, "{code}");
        }
    }
}

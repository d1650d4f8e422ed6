//! Errors from decoding or decrypting a stored payload.

/// Why a stored payload cannot be read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PayloadError {
    /// The payload was encrypted with a key that the broker does not have.
    WrongKey,
    /// The stored bytes were modified, truncated or copied from another row.
    Corrupt,
}

impl PayloadError {
    /// The `code` reported to clients.
    pub fn code(self) -> &'static str {
        match self {
            PayloadError::WrongKey => "wrong_encryption_key",
            PayloadError::Corrupt => "message_damaged",
        }
    }

    /// Completes an error message that starts with the affected message, such as "dead letter 7".
    pub fn text(self) -> &'static str {
        match self {
            PayloadError::WrongKey => {
                "is encrypted with another key; add that key to QUEEN_OLD_ENCRYPTION_KEYS"
            }
            PayloadError::Corrupt => {
                "is corrupt: the stored bytes were modified, truncated or copied from another row"
            }
        }
    }
}

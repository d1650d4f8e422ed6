//! Errors from decoding or decrypting a stored payload.

/// Why a stored payload cannot be read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PayloadError {
    /// The payload is encrypted and the broker has no key.
    NoKey,
    /// The payload was encrypted with a different key.
    WrongKey,
    /// The stored bytes were modified, truncated or copied from another row.
    Corrupt,
}

impl PayloadError {
    /// The `code` reported to clients.
    pub fn code(self) -> &'static str {
        match self {
            PayloadError::NoKey | PayloadError::WrongKey => "wrong_encryption_key",
            PayloadError::Corrupt => "message_damaged",
        }
    }

    /// Completes an error message that starts with the affected message, such as "dead letter 7".
    pub fn text(self) -> &'static str {
        match self {
            PayloadError::NoKey => {
                "is encrypted and this broker has no key; set QUEEN_ENCRYPTION_KEY to the key \
                 that encrypted it"
            }
            PayloadError::WrongKey => {
                "is encrypted with another key; set QUEEN_ENCRYPTION_KEY to the key that \
                 encrypted it"
            }
            PayloadError::Corrupt => {
                "is corrupt: the stored bytes were modified, truncated or copied from another row"
            }
        }
    }
}

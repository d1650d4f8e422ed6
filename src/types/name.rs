//! Validated names of queues, partitions and consumer groups.

use std::borrow::Cow;

use crate::limits;

/// Used when a push does not specify a partition.
pub const DEFAULT_PARTITION: &str = "Default";

/// Used when a pop or ack does not specify a group, so that all such consumers share one cursor.
pub const QUEUE_MODE_GROUP: &str = "__QUEUE_MODE__";

/// A name must have 1 to [`limits::NAME_BYTES_MAX`] bytes, none below 0x20. The message follows the
/// name of the field, as in "queue must not be empty".
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum NameError {
    #[error("must not be empty")]
    Empty,
    #[error("must be at most 512 bytes of UTF-8")]
    TooLong,
    #[error("must not contain control characters (bytes below 0x20)")]
    Control,
}

fn validate(text: &str) -> Result<(), NameError> {
    if text.is_empty() {
        return Err(NameError::Empty);
    }
    if text.len() > limits::NAME_BYTES_MAX {
        return Err(NameError::TooLong);
    }
    if text.bytes().any(|byte| byte < 0x20) {
        return Err(NameError::Control);
    }
    Ok(())
}

macro_rules! name_type {
    ($(#[$doc:meta])* $name:ident) => {
        $(#[$doc])*
        #[derive(Clone, Debug, PartialEq, Eq)]
        pub struct $name<'a>(Cow<'a, str>);

        impl<'a> $name<'a> {
            pub fn new(text: impl Into<Cow<'a, str>>) -> Result<$name<'a>, NameError> {
                let text = text.into();
                validate(&text)?;
                Ok($name(text))
            }

            pub fn into_owned(self) -> $name<'static> {
                $name(Cow::Owned(self.0.into_owned()))
            }

            pub fn as_str(&self) -> &str {
                &self.0
            }
        }
    };
}

name_type!(
    /// A validated queue name.
    QueueName
);
name_type!(
    /// A validated partition name.
    PartitionName
);
name_type!(
    /// A validated consumer group name.
    GroupName
);

impl PartitionName<'_> {
    pub const DEFAULT: PartitionName<'static> = PartitionName(Cow::Borrowed(DEFAULT_PARTITION));
}

impl GroupName<'_> {
    pub const QUEUE_MODE: GroupName<'static> = GroupName(Cow::Borrowed(QUEUE_MODE_GROUP));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn validates_length_and_characters() {
        assert_eq!(QueueName::new(""), Err(NameError::Empty));
        assert!(QueueName::new("x".repeat(512)).is_ok());
        assert_eq!(QueueName::new("x".repeat(513)), Err(NameError::TooLong));
        assert_eq!(QueueName::new("a\u{1f}b"), Err(NameError::Control));
        assert!(QueueName::new("a b/c:\u{7f}\u{1f600}").is_ok());
    }
}

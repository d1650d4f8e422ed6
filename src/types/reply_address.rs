//! The names to which responders push their replies.

use std::fmt;

use super::BrokerNumber;

/// A name that takes the place of a queue in a push, and leads to the one client that it was issued
/// to. Its text is `_reply.<incarnation>.<broker>.<shard>.<secret>`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ReplyAddress {
    /// Identifies the broker's process.
    pub incarnation: u64,
    /// The broker's number when it issued the address, or 0 if it had not joined. It tells other
    /// brokers whether an unknown incarnation has left, or is newer than their view.
    pub broker: BrokerNumber,
    pub shard: u16,
    pub secret: u128,
}

impl ReplyAddress {
    /// No queue has a name with this prefix.
    pub const PREFIX: &str = "_reply.";

    /// Returns `None` for the name of a queue. A malformed address is like one that has ended.
    #[inline]
    pub fn of(name: &str) -> Option<ReplyAddress> {
        let fields = name.strip_prefix(Self::PREFIX)?;
        Some(Self::parse(fields).unwrap_or_default())
    }

    #[inline(never)]
    fn parse(fields: &str) -> Option<ReplyAddress> {
        let mut fields = fields.splitn(4, ['.']);
        Some(ReplyAddress {
            incarnation: u64::from_str_radix(fields.next()?, 16).ok()?,
            broker: fields.next()?.parse().ok()?,
            shard: fields.next()?.parse().ok()?,
            secret: u128::from_str_radix(fields.next()?, 16).ok()?,
        })
    }
}

impl fmt::Display for ReplyAddress {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let ReplyAddress { incarnation, broker, shard, secret } = self;
        write!(formatter, "{}{incarnation:x}.{broker}.{shard}.{secret:032x}", Self::PREFIX)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_prefix_makes_an_address() {
        let address = ReplyAddress { incarnation: 0xab, broker: 12, shard: 3, secret: u128::MAX };
        assert_eq!(ReplyAddress::of(&address.to_string()), Some(address));
        assert_eq!(ReplyAddress::of("_reply.mine"), Some(ReplyAddress::default()));
        assert_eq!(ReplyAddress::of("_replies"), None);
    }
}

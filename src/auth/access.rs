//! Access levels, which routes require and token roles grant.

use strum::{EnumString, IntoStaticStr, VariantArray};

/// An access level. Levels form a lattice: `Authenticated` < `EndUser` < `Read`, `Write` <
/// `ReadWrite` < `Admin`. Neither of `Read` and `Write` includes the other.
#[derive(Clone, Copy, Debug, PartialEq, Eq, EnumString, IntoStaticStr, VariantArray)]
#[strum(serialize_all = "kebab-case")]
pub enum Access {
    /// Any valid token, regardless of roles.
    #[strum(serialize = "none")]
    Authenticated,
    /// Call, publish, subscribe and list members over a session, within limits per subject. No
    /// route accepts it, and any other role replaces it.
    EndUser,
    /// Inspect state without changing it.
    #[strum(serialize = "read-only")]
    Read,
    /// Push messages.
    #[strum(serialize = "write-only")]
    Write,
    /// Everything except administration.
    ReadWrite,
    /// Also delete durable queues and groups, and operate the broker.
    Admin,
}

impl Access {
    /// All levels in declaration order. The protocol between brokers depends on this order.
    pub const ALL: &[Access] = Access::VARIANTS;

    /// Returns the lowest level that includes both.
    pub fn join(self, other: Access) -> Access {
        match (self, other) {
            (Access::Authenticated, level) | (level, Access::Authenticated) => level,
            (Access::EndUser, level) | (level, Access::EndUser) => level,
            (Access::Admin, _) | (_, Access::Admin) => Access::Admin,
            (level, same) if level == same => level,
            _ => Access::ReadWrite,
        }
    }

    /// Whether this level permits an operation that requires `needed`.
    pub fn includes(self, needed: Access) -> bool {
        self.join(needed) == self
    }

    /// The role name used in tokens and error messages.
    pub fn name(self) -> &'static str {
        self.into()
    }

    /// Parses a role name. Unknown roles grant only [`Access::Authenticated`].
    pub fn from_role(role: &str) -> Access {
        role.parse().unwrap_or(Access::Authenticated)
    }
}

#[cfg(test)]
mod tests {
    use super::Access::{Admin, Authenticated, EndUser, Read, ReadWrite, Write};
    use super::*;

    #[test]
    fn level_inclusion() {
        for (level, included) in [
            (Authenticated, vec![Authenticated]),
            (EndUser, vec![Authenticated, EndUser]),
            (Read, vec![Authenticated, EndUser, Read]),
            (Write, vec![Authenticated, EndUser, Write]),
            (ReadWrite, vec![Authenticated, EndUser, Read, Write, ReadWrite]),
            (Admin, Access::ALL.to_vec()),
        ] {
            for &needed in Access::ALL {
                let includes = level.includes(needed);
                assert_eq!(includes, included.contains(&needed), "{level:?} {needed:?}");
            }
        }
    }

    #[test]
    fn join_is_least_upper_bound() {
        for &one in Access::ALL {
            for &other in Access::ALL {
                let both = one.join(other);
                assert_eq!(both, other.join(one));
                assert!(both.includes(one) && both.includes(other));
                for &level in Access::ALL {
                    let includes = level.includes(one) && level.includes(other);
                    assert_eq!(level.includes(both), includes, "{level:?}: {one:?} {other:?}");
                }
            }
        }
    }

    #[test]
    fn role_names_round_trip() {
        for &level in Access::ALL {
            assert_eq!(Access::from_role(level.name()), level);
        }
        assert_eq!(Access::from_role("Admin"), Authenticated);
        assert_eq!(Access::from_role(""), Authenticated);
    }
}

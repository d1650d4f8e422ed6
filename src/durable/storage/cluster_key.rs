//! What is known about the encryption key of the cluster.

use super::cipher::KeyFingerprint;

/// What a database or a data directory says about the cluster's key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ClusterKey {
    /// It is new, or from a release that stored no fingerprint.
    Unknown,
    Absent,
    Present(KeyFingerprint),
}

impl From<Option<KeyFingerprint>> for ClusterKey {
    fn from(fingerprint: Option<KeyFingerprint>) -> ClusterKey {
        fingerprint.map_or(ClusterKey::Absent, ClusterKey::Present)
    }
}

/// Why a broker may not use the database. The text is shown to clients, so it has no fingerprint
/// and no name.
#[derive(Debug, thiserror::Error)]
pub(crate) enum KeyRefusal {
    #[error("QUEEN_ENCRYPTION_KEY is not the key of this cluster")]
    OtherKey(KeyFingerprint),
}

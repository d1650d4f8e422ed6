//! The cluster secret, and the random bytes of secrets and nonces.

use ring::rand::{self, SystemRandom};

/// The key shared by all brokers of a database.
#[derive(Clone, Default, PartialEq, Eq)]
pub(super) struct Secret(pub(super) Vec<u8>);

impl Secret {
    pub(super) fn generate() -> Secret {
        Secret(random::<32>().to_vec())
    }
}

pub(super) fn random<const N: usize>() -> [u8; N] {
    rand::generate(&SystemRandom::new()).expect("the system provides random bytes").expose()
}

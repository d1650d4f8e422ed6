//! Remembers where peers have been reached, so that reopening a link needs no name lookup.
//!
//! A lookup takes seconds while a name server is down, which is longer than a peer may stay silent.
//! That peer would be excluded whenever it joined, or a link to it closed.

use std::net::SocketAddr;
use std::sync::{Mutex, MutexGuard};

use super::view::BrokerInfo;

/// Far more than the brokers of a cluster, so that only the entries of former members are evicted.
const ENTRIES_MAX: usize = 256;

/// The socket address of each peer whose latest handshake has succeeded, newest first.
pub(super) struct KnownAddresses(Mutex<Vec<(BrokerInfo, SocketAddr)>>);

impl KnownAddresses {
    pub(super) const fn new() -> KnownAddresses {
        KnownAddresses(Mutex::new(Vec::new()))
    }

    pub(super) fn get(&self, peer: &BrokerInfo) -> Option<SocketAddr> {
        let entries = self.lock();
        entries.iter().find(|(known, _)| is_same_process(known, peer)).map(|&(_, address)| address)
    }

    /// Records where `peer` was reached, or with `None` that it was not.
    pub(super) fn set(&self, peer: &BrokerInfo, address: Option<SocketAddr>) {
        let mut entries = self.lock();
        entries.retain(|(known, _)| !is_same_process(known, peer));
        if let Some(address) = address {
            entries.insert(0, (peer.clone(), address));
            entries.truncate(ENTRIES_MAX);
        }
    }

    fn lock(&self) -> MutexGuard<'_, Vec<(BrokerInfo, SocketAddr)>> {
        self.0.lock().expect("not poisoned")
    }
}

/// Ignores the number, which changes when an excluded broker joins again.
fn is_same_process(first: &BrokerInfo, second: &BrokerInfo) -> bool {
    first.incarnation == second.incarnation && first.address == second.address
}

#[cfg(test)]
mod tests {
    use super::*;

    fn broker(incarnation: usize) -> BrokerInfo {
        let (address, version) = ("broker:6632".into(), String::new());
        BrokerInfo { incarnation: incarnation.to_string(), address, version, number: 1 }
    }

    #[test]
    fn address_is_kept_until_a_dial_fails_or_it_is_the_oldest() {
        let address = Some(SocketAddr::from(([10, 0, 0, 1], 6632)));
        let known = KnownAddresses::new();
        (0..=ENTRIES_MAX).for_each(|incarnation| known.set(&broker(incarnation), address));
        assert_eq!(known.get(&broker(0)), None);
        assert_eq!(known.get(&BrokerInfo { number: 2, ..broker(1) }), address);
        known.set(&broker(1), None);
        assert_eq!([1, 2].map(|incarnation| known.get(&broker(incarnation))), [None, address]);
    }
}

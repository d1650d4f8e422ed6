//! Remembers where peers have been reached, so that reopening a link needs no name lookup.
//!
//! A lookup takes seconds while a name server is down, which is longer than a peer may stay silent.
//! That peer would be excluded whenever it joined, or a link to it closed.

use std::net::SocketAddr;
use std::sync::{Mutex, MutexGuard};

use super::view::BrokerInfo;

/// The socket address of each peer whose latest handshake has succeeded.
pub(super) struct KnownAddresses(Mutex<Vec<(BrokerInfo, SocketAddr)>>);

impl KnownAddresses {
    pub(super) const fn new() -> KnownAddresses {
        KnownAddresses(Mutex::new(Vec::new()))
    }

    pub(super) fn get(&self, peer: &BrokerInfo) -> Option<SocketAddr> {
        let entries = self.lock();
        entries.iter().find(|(known, _)| is_same_process(known, peer)).map(|&(_, address)| address)
    }

    /// Records where `peer` was reached, or with `None` that it was not. Forgets former members.
    pub(super) fn set(
        &self,
        peer: &BrokerInfo,
        address: Option<SocketAddr>,
        members: &[BrokerInfo],
    ) {
        let is_member = |known: &BrokerInfo| members.iter().any(|it| is_same_process(it, known));
        let mut entries = self.lock();
        entries.retain(|(known, _)| is_member(known) && !is_same_process(known, peer));
        entries.extend(address.map(|address| (peer.clone(), address)));
    }

    fn lock(&self) -> MutexGuard<'_, Vec<(BrokerInfo, SocketAddr)>> {
        self.0.lock().expect("a panic aborts the process")
    }
}

/// Ignores the number, which changes when an excluded broker joins again.
fn is_same_process(first: &BrokerInfo, second: &BrokerInfo) -> bool {
    first.incarnation == second.incarnation && first.address == second.address
}

#[cfg(test)]
mod tests {
    use super::*;

    fn broker(incarnation: &str, number: queen_types::BrokerNumber) -> BrokerInfo {
        let (address, version) = ("broker:6632".into(), String::new());
        BrokerInfo { incarnation: incarnation.into(), address, version, number }
    }

    #[test]
    fn address_is_kept_until_a_dial_fails_or_the_process_leaves() {
        let address = Some(SocketAddr::from(([10, 0, 0, 1], 6632)));
        let members = [broker("a", 1), broker("b", 2)];
        let [first, second] = &members;
        let known = KnownAddresses::new();
        known.set(first, address, &members);
        assert_eq!(known.get(&broker("a", 3)), address);
        assert_eq!(known.get(second), None);

        known.set(second, address, &members[1..]);
        assert_eq!(known.get(first), None);
        known.set(second, None, &members);
        assert_eq!(known.get(second), None);
    }
}

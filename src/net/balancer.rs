//! Assigns each new connection to the core that has the fewest.
//!
//! The kernel chooses a core's listener by a hash, which is uneven for a small number of
//! connections, and only one core listens on the Unix socket. The accepting core therefore passes
//! the socket on, before reading from it, if another core has fewer connections. A connection never
//! moves after that.

use std::collections::VecDeque;
use std::io;
use std::os::unix::net::UnixStream;
use std::sync::{Arc, Mutex, MutexGuard};
use std::task::Poll;

use socket2::Socket;

use super::shared_limit::{ConnectionCount, Counted, SharedLimit};
use queen_runtime::Notifier;
use queen_types::ClientAddress;

/// Connections that may wait for one core. This keeps a stalled core with few connections from
/// attracting all new ones.
const INBOX_CONNECTIONS_MAX: usize = 64;

/// Counts a connection towards the total and towards its core's load, until dropped.
#[derive(Debug)]
pub(super) struct SocketCharge {
    _total: Counted,
    pub(super) load: Counted,
    /// Kept from accept(2), because the socket no longer reports it after a reset.
    pub(super) peer: ClientAddress,
}

/// A connection that is within the limit and has not been read from.
#[derive(Debug)]
pub(super) struct Accepted {
    pub(super) socket: Socket,
    pub(super) socket_charge: SocketCharge,
}

#[derive(Debug)]
pub(super) enum Assignment {
    Local(Accepted),
    /// The connection is in another core's inbox.
    Remote,
    OverLimit(Socket),
}

#[derive(Debug, Default)]
struct Inbox {
    connections: VecDeque<Accepted>,
    is_closed: bool,
}

#[derive(Debug)]
struct Core {
    /// Includes sessions, inbound peer links and the connections in the inbox.
    load: ConnectionCount,
    inbox: Mutex<Inbox>,
    notifier: Notifier,
}

impl Core {
    fn inbox(&self) -> MutexGuard<'_, Inbox> {
        self.inbox.lock().expect("a panic aborts the process")
    }

    /// Returns the connection if the inbox is closed or full.
    fn send(&self, connection: Accepted) -> Result<(), Accepted> {
        let mut inbox = self.inbox();
        let waiting = inbox.connections.len();
        if inbox.is_closed || waiting == INBOX_CONNECTIONS_MAX {
            return Err(connection);
        }
        inbox.connections.push_back(connection);
        drop(inbox);
        if waiting == 0 {
            self.notifier.wake();
        }
        Ok(())
    }
}

/// One core's handle to the connection counts and inboxes of all cores.
#[derive(Debug)]
pub struct Balancer {
    pub(super) own: usize,
    cores: Arc<[Core]>,
    total: ConnectionCount,
    pub(super) limit: Arc<SharedLimit>,
}

impl Balancer {
    /// Returns the handle of each core, with the socket that signals a change of its inbox.
    ///
    /// # Errors
    /// A socket pair cannot be created.
    pub fn for_cores(count: u16) -> io::Result<Vec<(Balancer, UnixStream)>> {
        let pairs: io::Result<Vec<_>> = (0..count).map(|_| Notifier::pair()).collect();
        let (notifiers, sockets): (Vec<_>, Vec<_>) = pairs?.into_iter().unzip();
        let core = |notifier| Core { load: Default::default(), inbox: Mutex::default(), notifier };
        let cores: Arc<[Core]> = notifiers.into_iter().map(core).collect();
        let total = ConnectionCount::default();
        let limit = Arc::new(SharedLimit::new(cores.len()));
        let handle = |own| Balancer {
            own,
            cores: Arc::clone(&cores),
            total: total.clone(),
            limit: Arc::clone(&limit),
        };
        Ok((0..cores.len()).map(handle).zip(sockets).collect())
    }

    /// The admitted connections of all cores.
    pub fn admitted(&self) -> ConnectionCount {
        self.limit.admitted.clone()
    }

    /// The admitted and anonymous connections of all cores, for the tests of other crates.
    #[doc(hidden)]
    pub fn total(&self) -> ConnectionCount {
        self.total.clone()
    }

    /// Chooses the core for a connection that this core has accepted.
    pub(super) fn assign(
        &self,
        socket: Socket,
        peer: ClientAddress,
        open_max: usize,
    ) -> Assignment {
        let Some(total) = self.total.acquire(open_max) else {
            return Assignment::OverLimit(socket);
        };
        let (target, load) = self.reserve_least_loaded();
        let socket_charge = SocketCharge { _total: total, load, peer };
        let connection = Accepted { socket, socket_charge };
        if target == self.own {
            return Assignment::Local(connection);
        }
        let Err(mut connection) = self.cores[target].send(connection) else {
            return Assignment::Remote;
        };
        connection.socket_charge.load = self.cores[self.own].load.add();
        Assignment::Local(connection)
    }

    /// Prefers this core in a tie, which saves a wake-up, and then the cores that follow it.
    fn reserve_least_loaded(&self) -> (usize, Counted) {
        loop {
            let candidates = (self.own..self.cores.len()).chain(0..self.own);
            let loads = candidates.map(|core| (core, self.cores[core].load.get()));
            let (core, open) = loads.min_by_key(|(_, open)| *open).expect("there is a core");
            // Fails if another core has chosen the same one meanwhile.
            if let Some(load) = self.cores[core].load.acquire(open + 1) {
                return (core, load);
            }
        }
    }

    /// Takes the next connection from this core's inbox, or `None` once that is closed and empty.
    /// After `Pending`, the socket from [`Self::for_cores`] signals the next change.
    pub(super) fn receive(&self) -> Poll<Option<Accepted>> {
        let mut inbox = self.cores[self.own].inbox();
        match inbox.connections.pop_front() {
            None if !inbox.is_closed => Poll::Pending,
            connection => Poll::Ready(connection),
        }
    }

    /// Makes the other cores keep the connections that they would pass to this one.
    pub(super) fn close_inbox(&self) {
        self.cores[self.own].inbox().is_closed = true;
        self.wake(self.own);
    }

    /// Signals the socket that [`Self::for_cores`] has returned for `core`.
    pub(super) fn wake(&self, core: usize) {
        self.cores[core].notifier.wake();
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;
    use std::os::fd::OwnedFd;

    use super::*;

    fn balancers<const COUNT: usize>() -> [Balancer; COUNT] {
        let mut pairs = Balancer::for_cores(COUNT as u16).unwrap().into_iter();
        [(); COUNT].map(|()| pairs.next().unwrap().0)
    }

    fn assign(balancer: &Balancer, max_connections: usize) -> Assignment {
        let socket = OwnedFd::from(UnixStream::pair().unwrap().0);
        balancer.assign(socket.into(), ClientAddress::Unix { pid: 1, uid: 0 }, max_connections)
    }

    fn loads(balancer: &Balancer) -> Vec<usize> {
        balancer.cores.iter().map(|core| core.load.get()).collect()
    }

    #[test]
    fn tie_stays_on_the_accepting_core() {
        let [_, second, third] = &balancers();
        for _ in 0..3 {
            assert_matches!(assign(second, 9), Assignment::Local(_));
        }
        let _open = [assign(second, 9), assign(second, 9)];
        assert_eq!(loads(second), [0, 1, 1]);
        assert_matches!(third.receive(), Poll::Ready(Some(_)));
        assert_eq!(loads(second), [0, 1, 0]);
    }

    #[test]
    fn limit_includes_the_inboxes() {
        let [first, second] = &balancers();
        let _open = [assign(first, 2), assign(first, 2)];
        assert_matches!(assign(second, 2), Assignment::OverLimit(_));
        drop(second.receive());
        assert_matches!(assign(second, 2), Assignment::Local(_));
    }

    #[test]
    fn stalled_core_gets_a_limited_number() {
        let [first, _] = &balancers();
        let _open = Vec::from_iter((0..3 * INBOX_CONNECTIONS_MAX).map(|_| assign(first, 999)));
        assert_eq!(loads(first), [2 * INBOX_CONNECTIONS_MAX, INBOX_CONNECTIONS_MAX]);
    }

    #[test]
    fn stopping_core_empties_its_inbox_and_gets_no_more() {
        let [first, second] = &balancers();
        let _before = [assign(first, 9), assign(first, 9)];
        second.close_inbox();
        let _after = [assign(first, 9), assign(first, 9)];
        assert_eq!(loads(first), [3, 1]);
        assert_matches!(second.receive(), Poll::Ready(Some(_)));
        assert_matches!(second.receive(), Poll::Ready(None));
    }
}

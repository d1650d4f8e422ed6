//! Identifies a request, so that a reply from any thread can be routed back to its connection.

use super::BrokerNumber;

/// Identifies another broker in the buffer budgets. Brokers whose numbers differ by a
/// multiple of [`Self::COUNT`] have the same slot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PeerSlot(u8);

impl PeerSlot {
    pub const COUNT: u64 = 64;

    pub const fn of(broker: BrokerNumber) -> PeerSlot {
        PeerSlot((broker as u64 % Self::COUNT) as u8)
    }

    pub const fn index(self) -> usize {
        self.0 as usize
    }

    /// Returns the [`RequestId::generation`] for requests that arrive over a link from this peer.
    /// `link` numbers the core's inbound links from 0. The result encodes the slot and is never 0.
    pub const fn link_generation(self, link: u64) -> u64 {
        (link + 1) * Self::COUNT + self.0 as u64
    }
}

/// Where a request came from, and so where its response goes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Origin {
    /// A client's connection.
    Connection,
    /// A client's session, with its slot.
    Session(u32),
    /// Another broker, which forwarded it over a peer link.
    Peer,
    /// One broker's part of a request that may involve several brokers, with the part's number.
    Part(u64),
    /// The broker itself, which needs no response.
    Internal,
}

/// Identifies one request on one connection.
///
/// Requests of any other [`Origin`] use reserved values of `connection` or `core`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct RequestId {
    /// The shard core that owns the connection.
    pub core: u16,
    /// The connection's slot on its core. Slots are reused.
    pub connection: u32,
    /// Sequence number of the request on its connection, from 0.
    pub request: u64,
    /// The requests directly after this one that have been joined to it, and get the same response.
    pub followers: u8,
    /// Distinguishes successive connections in the same slot.
    pub generation: u64,
}

impl RequestId {
    /// Marks an internal command, whose reply is discarded.
    pub const NONE: RequestId =
        RequestId { core: u16::MAX, connection: 0, request: 0, followers: 0, generation: 0 };

    const PEER_LINK: u32 = u32::MAX;
    const PART: u32 = u32::MAX - 1;
    /// Added to the slot of a session. A core has far fewer connections.
    const FIRST_SESSION: u32 = 1 << 30;

    #[inline]
    pub const fn origin(self) -> Origin {
        match self.connection {
            Self::PEER_LINK => Origin::Peer,
            Self::PART => Origin::Part(self.request),
            slot @ Self::FIRST_SESSION.. => Origin::Session(slot - Self::FIRST_SESSION),
            _ if self.core == Self::NONE.core => Origin::Internal,
            _ => Origin::Connection,
        }
    }

    /// The number of requests, including the followers.
    #[inline]
    pub const fn requests(self) -> usize {
        1 + self.followers as usize
    }

    /// The single request that is `index` after this one.
    #[inline]
    pub const fn nth(self, index: usize) -> RequestId {
        RequestId { request: self.request + index as u64, followers: 0, ..self }
    }

    /// Makes `next` and its followers follow this request, if they are the client's next requests.
    #[inline]
    pub fn try_join(&mut self, next: RequestId) -> bool {
        let followers = u8::try_from(self.requests() + usize::from(next.followers)).ok();
        let followers = followers.filter(|_| next.nth(0) == self.nth(self.requests()));
        followers.inspect(|&count| self.followers = count).is_some()
    }

    /// See [`Origin::Part`].
    pub const fn part(core: u16, request: u64) -> RequestId {
        RequestId { core, connection: Self::PART, request, followers: 0, generation: 0 }
    }

    /// Identifies a request that the client of a session has numbered `id`. If the client can use that
    /// number again while the request is still running, `generation` must change.
    #[inline]
    pub const fn of_session(core: u16, slot: u32, generation: u64, id: u32) -> RequestId {
        let connection = Self::FIRST_SESSION + slot;
        RequestId { core, connection, request: id as u64, followers: 0, generation }
    }

    /// Identifies a request that another broker forwarded to this core. `generation` comes from
    /// [`PeerSlot::link_generation`].
    pub const fn forwarded(core: u16, generation: u64, request: u64) -> RequestId {
        RequestId { core, connection: Self::PEER_LINK, request, followers: 0, generation }
    }

    /// Whether the request was forwarded by another broker.
    pub const fn is_forwarded(self) -> bool {
        matches!(self.origin(), Origin::Peer)
    }

    /// Identifies the connection or peer link on which the request arrived.
    #[inline]
    pub const fn connection_key(self) -> ConnectionKey {
        let slot = if self.is_forwarded() { !(self.generation as u32) } else { self.connection };
        ConnectionKey(((self.core as u64) << 32) | slot as u64)
    }

    /// The broker that the response goes to, if it is another one.
    #[inline]
    pub fn peer(self) -> Option<PeerSlot> {
        self.is_forwarded().then_some(PeerSlot((self.generation % PeerSlot::COUNT) as u8))
    }
}

/// Distinguishes the connections that are open at the same time. A later one may have the same key.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct ConnectionKey(u64);

/// The route of a pending request, and the data that the metrics need when its response is ready.
#[derive(Clone, Copy, Debug)]
pub struct RequestTag {
    /// Position in the route table.
    pub route: u8,
    /// Latency is sampled: this is the number of requests that the sample stands for, or 0 if the
    /// request is not timed.
    pub weight: u8,
    /// The start time, as the low 32 bits of the monotonic clock, which wrap after 71 minutes.
    pub started_us: u32,
}

impl RequestTag {
    /// A request that is malformed or matches no route.
    pub const UNMATCHED: RequestTag = RequestTag::untimed(u8::MAX);

    pub const fn untimed(route: u8) -> RequestTag {
        RequestTag { route, weight: 0, started_us: 0 }
    }
}

//! Where a connection comes from, for logs and listings. Access never depends on it.

use std::net::SocketAddr;

#[derive(Clone, Copy, Debug, PartialEq, Eq, derive_more::Display)]
pub enum ClientAddress {
    Tcp(SocketAddr),
    /// The process that connected to the Unix socket. `pid` is 0 if the broker cannot see that
    /// process, as in another container.
    #[display("unix:pid={pid},uid={uid}")]
    Unix {
        pid: i32,
        uid: u32,
    },
}

impl From<SocketAddr> for ClientAddress {
    fn from(address: SocketAddr) -> ClientAddress {
        // A dual-stack listener reports IPv4 clients with IPv6 addresses.
        ClientAddress::Tcp(SocketAddr::new(address.ip().to_canonical(), address.port()))
    }
}

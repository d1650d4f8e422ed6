//! Upgrades an HTTP connection to a peer link, with mutual proof of the cluster secret.
//!
//! ```text
//! dialer    GET /internal/v1/peer, upgrade: its version, x-queen-peer: hex(nonce A, MAC("hello", A))
//! listener  101 Switching Protocols, then the same version, nonce B, MAC("accept", A, B)
//! dialer    MAC("confirm", A, B)
//! ```
//!
//! Every MAC is an HMAC-SHA256 that also covers the version, and the listener's incarnation (the id
//! of its current run), so another process at the same address fails the handshake. The first MAC
//! can be replayed; it only keeps unauthenticated clients from upgrading a connection and so
//! escaping the limits of the HTTP server.
//!
//! With TLS, the last two MACs also cover the session's channel binding. That rules out a man in
//! the middle, so the dialer need not verify the certificate. Without TLS, later traffic is neither
//! encrypted nor signed.

use std::io::{self, Read, Write};
use std::net::{SocketAddr, TcpStream, ToSocketAddrs};
use std::sync::{Once, mpsc};
use std::thread;
use std::time::Duration;

use bytes::BytesMut;
use ring::hmac;

use super::known_addresses::KnownAddresses;
use super::secret::{Secret, random};
use super::view::{BrokerInfo, Cluster, View};
use queen_http::Head;
use queen_runtime::{BlockingStream, Stream};
use queen_tls as tls;
use queen_types::{BrokerNumber, PeerSlot};

/// The route on which a broker accepts peer links.
pub const PEER_PATH: &str = "/internal/v1/peer";

/// Precedes the advertised address of a broker that requires TLS.
pub(super) const TLS_PREFIX: &str = "https://";

const HEADER: &str = "x-queen-peer";
/// The number of the dialing broker, which selects its share of the response budget.
const BROKER_HEADER: &str = "x-queen-member";
const SWITCHING_PROTOCOLS: &[u8] =
    b"HTTP/1.1 101 Switching Protocols\r\nconnection: upgrade\r\nupgrade: queen-peer\r\n\r\n";

const NONCE_BYTES: usize = 16;
const MAC_BYTES: usize = 32;

/// The version of the peer protocol. Brokers of different versions do not link, so a release that
/// changes it needs a full stop (docs/internals/contributing.md).
const VERSION: u16 = 6;

static KNOWN_ADDRESSES: KnownAddresses = KnownAddresses::new();

/// The value of the dialer's `upgrade` header.
fn protocol() -> String {
    format!("queen-peer/{VERSION}")
}

impl Cluster {
    /// Checks a request for [`PEER_PATH`](super::PEER_PATH). Returns `None` unless it was signed
    /// with the cluster secret for this incarnation, and names this broker's protocol version.
    pub fn authenticate(&self, head: &Head<'_>) -> Option<Handshake> {
        Handshake::from_hello(&self.state().view.as_ref()?.secret, &self.incarnation, head)
    }
}

/// A handshake in progress.
pub struct Handshake {
    key: hmac::Key,
    /// The protocol, the listener's incarnation, and the nonces and version sent so far.
    transcript: Vec<u8>,
    pub(super) dialer: PeerSlot,
}

impl Handshake {
    fn new(
        secret: &Secret,
        protocol: &str,
        listener: &str,
        dialer: BrokerNumber,
        nonce: &[u8],
    ) -> Handshake {
        Handshake {
            key: hmac::Key::new(hmac::HMAC_SHA256, &secret.0),
            transcript: [format!(" {protocol} {listener} ").as_bytes(), nonce].concat(),
            dialer: PeerSlot::of(dialer),
        }
    }

    fn sign(&self, label: &str) -> hmac::Tag {
        hmac::sign(&self.key, &[label.as_bytes(), &self.transcript].concat())
    }

    fn verify(&self, label: &str, mac: &[u8]) -> io::Result<()> {
        hmac::verify(&self.key, &[label.as_bytes(), &self.transcript].concat(), mac)
            .map_err(|_| io::Error::other("the peer does not know the cluster secret"))
    }

    /// Starts the listener's side, if `head` carries a valid hello for this incarnation.
    pub(super) fn from_hello(
        secret: &Secret,
        incarnation: &str,
        head: &Head<'_>,
    ) -> Option<Handshake> {
        let parse_hex = |pair| u8::from_str_radix(str::from_utf8(pair).ok()?, 16).ok();
        let hello: Vec<u8> = head.field(HEADER)?.chunks(2).map(parse_hex).collect::<Option<_>>()?;
        let (nonce, mac) = hello.split_at_checked(NONCE_BYTES)?;
        let dialer =
            head.field(BROKER_HEADER).and_then(|text| str::from_utf8(text).ok()?.parse().ok());
        let dialer_protocol = str::from_utf8(head.field("upgrade")?).ok()?;
        let handshake =
            Handshake::new(secret, dialer_protocol, incarnation, dialer.unwrap_or_default(), nonce);
        handshake.verify("hello", mac).ok()?;
        if dialer_protocol != protocol() {
            // The peer retries for as long as it runs.
            static LOGGED: Once = Once::new();
            LOGGED.call_once(|| {
                tracing::error!(
                    "rejecting links from a broker that speaks {dialer_protocol}, because this one \
                     speaks {}. Stop all brokers, and start them with the same release",
                    protocol()
                );
            });
            return None;
        }
        Some(handshake)
    }

    /// Completes the listener's side.
    pub(super) async fn accept(mut self, stream: &Stream) -> io::Result<()> {
        let version = VERSION.to_be_bytes();
        let nonce = random::<NONCE_BYTES>();
        self.transcript.extend(version);
        self.transcript.extend(nonce);
        if let Some(tls) = stream.tls() {
            self.transcript.extend(tls.channel_binding()?);
        }
        let proof = self.sign("accept");
        let response = [SWITCHING_PROTOCOLS, &version, &nonce, proof.as_ref()].concat();
        stream.write_all(response[..].into()).await.0?;
        let mut mac = BytesMut::with_capacity(MAC_BYTES);
        while let missing @ 1.. = MAC_BYTES - mac.len() {
            let result;
            (result, mac) = stream.read(mac, missing).await;
            match result {
                Ok(0) => return Err(io::ErrorKind::UnexpectedEof.into()),
                Err(error) if error.kind() != io::ErrorKind::Interrupted => return Err(error),
                _ => {}
            }
        }
        self.verify("confirm", &mac)
    }
}

/// Connects to `peer` and runs the dialer's side. May block for a name lookup, and then for up to
/// `timeout` per step.
pub(super) fn dial(
    peer: &BrokerInfo,
    view: &View,
    timeout: Duration,
) -> io::Result<BlockingStream> {
    let socket = match KNOWN_ADDRESSES.get(peer) {
        Some(address) => TcpStream::connect_timeout(&address, timeout),
        None => connect(peer.address.trim_start_matches(TLS_PREFIX).to_socket_addrs()?, timeout),
    };
    let result = socket.and_then(|socket| upgrade(socket, peer, view, timeout));
    let address = result.as_ref().ok().and_then(|stream| stream.socket.peer_addr().ok());
    KNOWN_ADDRESSES.set(peer, address);
    result
}

fn upgrade(
    socket: TcpStream,
    peer: &BrokerInfo,
    view: &View,
    timeout: Duration,
) -> io::Result<BlockingStream> {
    let tls_address = peer.address.strip_prefix(TLS_PREFIX);
    let address = tls_address.unwrap_or(&peer.address);
    socket.set_nodelay(true)?;
    socket.set_read_timeout(Some(timeout))?;
    let tls = tls_address.map(|_| tls::unverified_session(socket.peer_addr()?.ip())).transpose()?;
    let mut stream = BlockingStream { socket, tls };

    let nonce = random::<NONCE_BYTES>();
    let broker = view.placement.local.unwrap_or_default();
    let protocol = protocol();
    let mut handshake = Handshake::new(&view.secret, &protocol, &peer.incarnation, broker, &nonce);
    let hello = [&nonce, handshake.sign("hello").as_ref()].concat();
    let hello: String = hello.iter().map(|byte| format!("{byte:02x}")).collect();
    let request = format!(
        "GET {PEER_PATH} HTTP/1.1\r\nhost: {address}\r\nconnection: upgrade\r\n\
         upgrade: {protocol}\r\n{HEADER}: {hello}\r\n{BROKER_HEADER}: {broker}\r\n\r\n"
    );
    stream.write_all(request.as_bytes())?;

    if read::<{ SWITCHING_PROTOCOLS.len() }>(&mut stream)? != SWITCHING_PROTOCOLS {
        return Err(io::Error::other(
            "the process at that address rejected the handshake; it may have restarted, or run an \
             incompatible release",
        ));
    }
    // A listener of another version has already rejected the request.
    handshake.transcript.extend(read::<{ size_of::<u16>() }>(&mut stream)?);
    handshake.transcript.extend(read::<NONCE_BYTES>(&mut stream)?);
    handshake.transcript.extend(stream.channel_binding()?.iter().flatten());
    handshake.verify("accept", &read::<MAC_BYTES>(&mut stream)?)?;
    stream.write_all(handshake.sign("confirm").as_ref())?;
    stream.socket.set_read_timeout(None)?;
    Ok(stream)
}

/// Whether [`dial`] succeeds, if the name lookup is also limited to `timeout`.
pub(super) fn accepts_links(peer: &BrokerInfo, view: &View, timeout: Duration) -> bool {
    probe(peer, timeout).and_then(|socket| upgrade(socket, peer, view, timeout)).is_ok()
}

/// Whether the peer's host reports that nothing listens at its address.
pub(super) fn refuses_connections(peer: &BrokerInfo, timeout: Duration) -> bool {
    probe(peer, timeout).is_err_and(|error| error.kind() == io::ErrorKind::ConnectionRefused)
}

/// Does not wait for a slow name server, because the heartbeat would be late.
fn probe(peer: &BrokerInfo, timeout: Duration) -> io::Result<TcpStream> {
    if let Some(address) = KNOWN_ADDRESSES.get(peer) {
        return TcpStream::connect_timeout(&address, timeout);
    }
    let address = peer.address.trim_start_matches(TLS_PREFIX).to_owned();
    let (sender, addresses) = mpsc::channel();
    let look_up = move || sender.send(address.to_socket_addrs());
    thread::Builder::new().name("peer-lookup".into()).spawn(look_up)?;
    connect(addresses.recv_timeout(timeout).map_err(io::Error::other)??, timeout)
}

fn connect(
    addresses: impl Iterator<Item = SocketAddr>,
    timeout: Duration,
) -> io::Result<TcpStream> {
    let mut result = Err(io::ErrorKind::AddrNotAvailable.into());
    for address in addresses {
        result = result.or_else(|_| TcpStream::connect_timeout(&address, timeout));
    }
    result
}

fn read<const N: usize>(stream: &mut impl Read) -> io::Result<[u8; N]> {
    let mut bytes = [0; N];
    match stream.read_exact(&mut bytes) {
        Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
            Err(io::ErrorKind::TimedOut.into())
        }
        result => result.map(|()| bytes),
    }
}

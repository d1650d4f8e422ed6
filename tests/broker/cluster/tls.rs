//! Peer links over TLS.

use std::io::{Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::thread;

use queen_tls::{ServerTls, unverified_session};
use rustls::StreamOwned;

use super::*;
use crate::support::Setup;
use crate::support::client::uninterrupted;
use crate::support::tls::Certificate;
use crate::support::wait_until_formed;

#[test]
fn requests_are_forwarded_over_tls() {
    let (certificate, large) = (Certificate::new(), "x".repeat(2_000_000));
    for setup in Setup::each_driver_with(1) {
        let pair = Pair::start_with(BrokerBuilder::new(setup).with_tls(&certificate));
        // TLS can be enabled one broker at a time.
        let plain = start_as(&BrokerBuilder::new(setup).on_database(&pair.database), "follower");
        wait_until_formed(&[&pair.leader, &pair.follower, &plain]);
        let mut poll = pair.start_long_poll();
        push(&plain, &*large);
        assert!(payloads(&poll.read()) == [&*large]);
    }
}

/// Relays a peer handshake through two TLS sessions. Returns whether the dialer confirmed it.
fn intercept(socket: TcpStream, target: SocketAddr, tls: &ServerTls) -> Option<bool> {
    socket.set_read_timeout(Some(WAIT_TIMEOUT)).unwrap();
    let mut dialer = StreamOwned::new(tls.session().unwrap(), socket);
    let mut listener = StreamOwned::new(
        unverified_session(target.ip()).unwrap(),
        TcpStream::connect(target).ok()?,
    );
    let mut buffer = [0; 1024];
    let count = uninterrupted(|| dialer.read(&mut buffer)).ok()?;
    listener.write_all(&buffer[..count]).ok()?;
    let count = listener.read(&mut buffer).ok()?;
    dialer.write_all(&buffer[..count]).ok()?;
    buffer.starts_with(b"HTTP/1.1 101").then(|| dialer.read_exact(&mut [0; 32]).is_ok())
}

#[test]
fn man_in_the_middle_fails_the_handshake() {
    let (certificate, database) = (Certificate::new(), Database::create());
    let proxy = TcpListener::bind("127.0.0.1:0").unwrap();
    let plan = BrokerBuilder::any().with_tls(&certificate).on_database(&database);
    let leader =
        start_as(&plan.clone().set("QUEEN_ADVERTISE_ADDR", proxy.local_addr().unwrap()), "leader");
    let (target, tls) = (leader.address(), ServerTls::load(certificate.files.clone()).unwrap());
    let attack = thread::spawn(move || {
        proxy.incoming().find_map(|socket| intercept(socket.unwrap(), target, &tls))
    });
    let follower = plan.start();
    eventually_within(WAIT_TIMEOUT, "a handshake is relayed", || {
        push(&follower, 1);
        attack.is_finished()
    });
    assert_eq!(attack.join().unwrap(), Some(false));
}

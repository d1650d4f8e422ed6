//! The peer protocol, spoken by an independent and sometimes hostile client.

use std::io::{ErrorKind, Read};

use ring::hmac;

use super::*;
use crate::support::{SocketPath, eventually};

const PEER_PATH: &str = "/internal/v1/peer";
const NONCE: [u8; 16] = [0; 16];
const PING: [u8; 5] = [0, 0, 0, 1, 7];

/// Encodes a request frame whose id, wait time and connection are 0.
fn request(payload: &[u8]) -> Vec<u8> {
    let fields = [&[1][..], &[0; 16], payload].concat();
    [&(fields.len() as u32).to_be_bytes()[..], &fields].concat()
}

struct Dialer<'a> {
    broker: &'a Broker,
    incarnation: String,
    secret: Vec<u8>,
    protocol: &'static str,
}

impl<'a> Dialer<'a> {
    fn new(broker: &'a Broker, database: &Database) -> Dialer<'a> {
        let query =
            "SELECT incarnation, secret FROM queen.broker, queen.cluster WHERE address = $1";
        let row = database.client().query_one(query, &[&broker.address().to_string()]).unwrap();
        Dialer { broker, incarnation: row.get(0), secret: row.get(1), protocol: "queen-peer/6" }
    }

    fn mac(&self, step: &str, challenge: &[u8]) -> Vec<u8> {
        let prefix = format!("{step} {} {} ", self.protocol, self.incarnation);
        let key = hmac::Key::new(hmac::HMAC_SHA256, &self.secret);
        hmac::sign(&key, &[prefix.as_bytes(), &NONCE, challenge].concat()).as_ref().to_vec()
    }

    fn send_hello(&self) -> Client {
        self.send_hello_on(self.broker.plain_client())
    }

    fn send_hello_on(&self, client: Client) -> Client {
        let hello = NONCE.into_iter().chain(self.mac("hello", &[]));
        let hello: String = hello.map(|byte| format!("{byte:02x}")).collect();
        let client = client.with_header("upgrade", self.protocol);
        let mut client = client.with_header("x-queen-peer", &hello);
        client.send("GET", PEER_PATH, None);
        client
    }

    /// Runs the handshake up to its last message, which is returned.
    fn challenge(&self) -> (Client, Vec<u8>) {
        let client = self.send_hello();
        let mut head = Vec::new();
        while !head.ends_with(b"\r\n\r\n") {
            head.extend(read::<1>(&client));
        }
        // Released brokers accept only these bytes.
        assert_eq!(head, b"HTTP/1.1 101 Switching Protocols\r\nconnection: upgrade\r\nupgrade: queen-peer\r\n\r\n");
        let challenge = read::<18>(&client);
        assert_eq!(challenge[..2], [0, 6], "the version precedes the nonce");
        assert_eq!(self.mac("accept", &challenge), read::<32>(&client));
        (client, self.mac("confirm", &challenge))
    }

    fn send(&self, frames: &[u8]) -> Client {
        let (mut client, confirmation) = self.challenge();
        client.send_raw(&[&confirmation, frames].concat());
        client
    }
}

fn read<const N: usize>(client: &Client) -> [u8; N] {
    let mut bytes = [0; N];
    client.stream().read_exact(&mut bytes).unwrap();
    bytes
}

/// Returns the tag of the next frame that is not a ping, or `None` if the link closes.
fn next_tag(client: &Client) -> Option<u8> {
    let mut start = PING;
    while start == PING {
        if let Err(error) = client.stream().read_exact(&mut start) {
            assert_ne!(error.kind(), ErrorKind::WouldBlock);
            return None;
        }
    }
    Some(start[4])
}

#[test]
fn peers_without_the_secret_are_rejected() {
    let pair = Pair::start();
    pair.leader.plain_client().get(PEER_PATH).expect(403);
    pair.leader.plain_client().post_raw("/internal/v1/spool", b"").expect(404);
    pair.follower.plain_client().post_raw("/internal/v1/spool", b"").expect(404);

    let valid = || Dialer::new(&pair.leader, &pair.database);
    let wrong_secret = Dialer { secret: vec![0; 32], ..valid() };
    let wrong_incarnation = Dialer { broker: &pair.follower, ..valid() };
    for dialer in [wrong_secret, wrong_incarnation] {
        dialer.send_hello().read().expect(403);
    }

    let (_, recorded) = valid().challenge();
    let (mut replay, _) = valid().challenge();
    replay.send_raw(&[recorded, request(b"")].concat());
    assert_eq!(next_tag(&replay), None);
}

#[test]
fn peers_are_rejected_on_the_unix_socket() {
    let (database, socket) = (Database::create(), SocketPath::default());
    let broker = BrokerBuilder::any().on_database(&database).on_socket(&socket).start();
    broker.wait_for_brokers(1);
    let dialer = Dialer::new(&broker, &database);
    dialer.challenge();
    assert_eq!(dialer.send_hello_on(socket.client()).read().status, 403);
}

#[test]
fn peer_of_another_version_is_rejected_and_logged() {
    let pair = Pair::start();
    let dialer = |protocol| Dialer { protocol, ..Dialer::new(&pair.leader, &pair.database) };
    // Only the first rejection is logged, so a client without the secret must not cause it.
    Dialer { secret: vec![0; 32], ..dialer("queen-peer/1") }.send_hello().read().expect(403);
    for protocol in ["queen-peer/7", "queen-peer/5", "queen-peer/6, queen-peer/7"] {
        dialer(protocol).send_hello().read().expect(403);
    }
    let error = "speaks queen-peer/7, because this one speaks queen-peer/6. Stop all brokers";
    eventually("the versions are logged", || pair.leader.output().contains(error));
}

#[test]
fn invalid_frames_affect_only_their_link() {
    const RESPONSE: u8 = 2;
    let pair = Pair::start();
    let dialer = Dialer::new(&pair.leader, &pair.database);
    assert_eq!(next_tag(&dialer.send(&request(b""))), Some(RESPONSE));
    let started = std::time::Instant::now();
    // Messages whose fields are empty, and longer than the frame.
    let [empty, short] = [0, 9].map(|length| [0, 0, 0, 5, 14, 0, 0, 0, length]);
    for frame in [&[0, 0, 0, 0][..], &[255; 4], &[0, 0, 0, 1, 1], &[0, 0, 0, 1, 99], &empty, &short]
    {
        assert_eq!(next_tag(&dialer.send(&[frame, &request(b"")].concat())), None);
        pair.leader.wait_for_log("WARN closing a peer link");
    }
    let warnings_max = 1 + started.elapsed().as_secs() as usize;
    assert_eq!(push(&pair.follower, 1), "queued");
    assert!(pair.leader.output().matches("closing a peer link").count() <= warnings_max);
}

#[test]
fn follower_does_not_forward_a_second_time() {
    const REJECTED: u8 = 3;
    let pair = Pair::start();
    // GET, zeros up to the last byte of the path length, the path and an empty query.
    let payload = [&[0, 1][..], &[0; 37], &[11], b"/api/v1/dlq", &[0; 4]].concat();
    let link = Dialer::new(&pair.follower, &pair.database).send(&request(&payload));
    assert_eq!(next_tag(&link), Some(REJECTED));
}

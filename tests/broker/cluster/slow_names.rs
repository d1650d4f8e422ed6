//! The broker's own connections, with a slow name server or an address that drops packets.

use std::io::{BufRead, BufReader, Write};
use std::net::TcpListener;
use std::thread;

use super::*;
use crate::server::jwks::{new_key, with_key_set};
use crate::support::broker::free_port;
use crate::support::eventually;
use crate::support::queue::name_with_owners;
use crate::support::resolver::{self, FullListener, TWO_ADDRESSES, slow_name};

/// Longer than the first limits for PostgreSQL and for a peer.
const LOOKUP_MS: u32 = 2_200;

fn with_resolver(database: &Database) -> BrokerBuilder {
    BrokerBuilder::any().on_database(database).set("LD_PRELOAD", resolver::library())
}

#[test]
#[ignore = "slow"]
fn database_is_reached_by_any_name_that_works() {
    let server = Server::start();
    let _first = FullListener::bind(server.port());
    let slow = slow_name(LOOKUP_MS);
    let cases = [(&*slow, None), (&slow, Some(10)), (TWO_ADDRESSES, None)];
    crate::support::setup::in_parallel(&cases, |(name, timeout_s)| {
        let database = server.database();
        let mut url = database.url().replace("127.0.0.1", name);
        assert!(url.contains(name), "{url}");
        if let Some(seconds) = timeout_s {
            url +=
                &format!("{}connect_timeout={seconds}", if url.contains('?') { '&' } else { '?' });
        }
        let broker = with_resolver(&database).set("DATABASE_URL", url).spawn();
        eventually_within(WAIT_TIMEOUT, "it leads", || broker.output().contains("leading"));
        assert!(timeout_s.is_none() || !broker.output().contains("no response within"));
    });
}

#[test]
#[ignore = "slow"]
fn peer_is_reached_by_any_name_that_works() {
    let database = Database::create();
    let ports = [free_port(), free_port()];
    let _first = FullListener::bind(ports[1]);
    let names = [slow_name(LOOKUP_MS), TWO_ADDRESSES.to_owned()];
    let brokers = [0, 1].map(|index| {
        let address = format!("{}:{}", names[index], ports[index]);
        let builder = with_resolver(&database).set("QUEEN_ADVERTISE_ADDR", address);
        let broker = builder.start_on(ports[index]).unwrap();
        broker.wait_for_brokers(index + 1);
        broker
    });
    for (broker, name) in brokers.iter().zip([name_with_owners(2, 1, 2), name_with_owners(1, 2, 2)])
    {
        broker.wait_for_brokers(2);
        let queue = broker.queue_named(&name);
        eventually("the owner responds", || queue.try_push(None, &[json!(1)]).status == 201);
    }
}

#[test]
#[ignore = "slow"]
fn key_set_is_fetched_by_any_name_that_works() {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let port = listener.local_addr().unwrap().port();
    thread::spawn(move || {
        for mut socket in listener.incoming().flatten() {
            BufReader::new(&socket).lines().map_while(Result::ok).find(String::is_empty);
            let _ = write!(socket, "HTTP/1.0 200 OK\r\n\r\n{}", json!({"keys": [new_key("a").0]}));
        }
    });
    let _first = FullListener::bind(port);
    for name in [&slow_name(LOOKUP_MS), TWO_ADDRESSES] {
        let builder = with_key_set(format!("http://{name}:{port}"));
        builder.set("LD_PRELOAD", resolver::library()).start();
    }
}

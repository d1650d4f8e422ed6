//! Self-tests of the server and broker fixtures in `tests/support`.

use std::io::{Read, Write};
use std::net::{Ipv4Addr, TcpStream};
use std::time::Duration;

use postgres::NoTls;
use rustix::process::Signal;
use serde_json::json;

use crate::catalog::fixtures::{broker_on, wait_until_connected};
use crate::support::data_dir::{is_alive, signal, suspend_idle_backend};
use crate::support::poll::{eventually, eventually_within, step};
use crate::support::tls::Certificate;
use crate::support::token::{SECRET, bearer};
use crate::support::{Broker, BrokerBuilder, Cluster, Database, Server, wait_for_propagation};

/// Whether the server replies to an `SSLRequest` message.
fn is_responsive(port: u16) -> bool {
    const SSL_REQUEST: [u8; 8] = [0, 0, 0, 8, 4, 210, 22, 47];
    let mut stream = TcpStream::connect((Ipv4Addr::LOCALHOST, port)).expect("connect");
    let timeout = Some(Duration::from_millis(500));
    stream.set_read_timeout(timeout).expect("set timeout");
    stream.write_all(&SSL_REQUEST).expect("send request");
    stream.read_exact(&mut [0]).is_ok()
}

#[test]
fn server_fixture_injects_failures_and_cleans_up() {
    let database = Server::start().database();
    let server = database.server();
    database.execute("CREATE TABLE kept (number int); INSERT INTO kept VALUES (1)");
    for shut_down in [Server::stop, Server::stop_immediately, Server::kill] {
        shut_down(server);
        assert!(!server.is_running());
        server.restart();
        let row = database.client().query_one("SELECT * FROM kept", &[]);
        assert_eq!(row.expect("row").get::<_, i32>(0), 1);
    }
    let url = database.url();
    let client = postgres::Client::connect(&url, NoTls).expect("connect over TCP");
    assert_eq!(database.sessions().len(), 1);
    drop(client);
    server.hang();
    assert!(!is_responsive(server.port()));
    server.resume();
    eventually("the server responds", || is_responsive(server.port()));
    let client = postgres::Client::connect(&database.socket_url(), NoTls);
    let client = client.expect("connect over Unix socket");
    server.hang();
    let processes = crate::support::data_dir::children_of(server.pid());
    assert!(processes.len() > 3, "{processes:?}");
    let root = server.data_dir().root().to_owned();
    drop(client);
    drop(database);
    assert!(!processes.into_iter().any(is_alive));
    assert!(!root.exists());
}

#[test]
#[should_panic(expected = "other tests use this server")]
fn shared_server_is_not_available_for_faults() {
    Database::create().server();
}

#[test]
fn database_on_the_shared_server_is_dropped() {
    let (dropped, kept) = (Database::create(), Database::create());
    let query = format!("SELECT FROM pg_database WHERE datname = '{}'", dropped.name());
    let exists = || kept.client().execute(&query, &[]).unwrap() == 1;
    let _session = dropped.client();
    assert!(exists());
    drop(dropped);
    eventually_within(Duration::from_secs(120), "the database is dropped", || !exists());
}

/// Test brokers must not share a spool.
#[test]
fn broker_data_dirs_are_isolated_and_removed() {
    let database = Server::start().database();
    let brokers = [broker_on(&database).start(), broker_on(&database).start()];
    brokers.iter().for_each(wait_until_connected);
    database.server().stop_immediately();
    for broker in &brokers {
        let items = json!({"items": [{"queue": "orders", "payload": 1}]});
        let pushed = broker.plain_client().post("/api/v1/push", &items).expect(201);
        assert_eq!(pushed[0]["status"], "buffered", "{}", broker.output());
    }
    // The leader spools for both.
    let has_spool = brokers.each_ref().map(|broker| broker.data_dir().join("spool/lock").exists());
    assert_eq!(has_spool, [true, false]);
    let [first, second] = brokers;
    assert_ne!(first.data_dir(), second.data_dir());
    second.kill();
    let restarted = second.restart();
    assert_eq!(restarted.data_dir(), second.data_dir());
    let dirs = [&first, &restarted].map(|broker| broker.data_dir().to_owned());
    drop((first, second));
    assert_eq!(dirs.each_ref().map(|dir| dir.exists()), [false, true]);
    drop(restarted);
    assert!(!dirs[1].exists());
}

#[test]
fn changes_are_in_effect_after_waiting_for_propagation() {
    const SWITCH: &str = "/api/v1/system/ephemeral";
    let certificate = Certificate::new();
    let builder = BrokerBuilder::any().with_tls(&certificate).set("QUEEN_TENANCY_HEADER", "on");
    let cluster =
        Cluster::<3>::start_with(builder.set("JWT_ENABLED", "on").set("JWT_SECRET", SECRET));
    let [first, second, third] = &cluster.brokers;
    let token = bearer("admin", "root");
    let admin = |broker: &Broker| broker.plain_client().with_header("authorization", &token);
    for enabled in [false, true] {
        admin(third).post(SWITCH, &json!({"enabled": enabled})).expect(200);
        cluster.wait_for_propagation();
        for broker in [first, second] {
            assert_eq!(admin(broker).get(SWITCH).expect(200)["ephemeralEnabled"], enabled);
        }
    }

    third.kill();
    wait_for_propagation(&cluster.database, &[first, second]);
    assert_eq!([first, second].map(|broker| broker.cluster_brokers().len()), [2, 2]);

    for table in ["ephemeral_queue", "ephemeral_queue_removed"] {
        let query = format!("SELECT FROM queen.{table}");
        assert_eq!(cluster.database.client().execute(&query, &[]).unwrap(), 0, "{table}");
    }
}

#[test]
fn idle_backend_is_suspended_without_locks() {
    let database = Server::start().database();
    let (mut client, mut observer) = (database.client(), database.client());
    let pid: i32 = client.query_one("SELECT pg_backend_pid()", &[]).unwrap().get(0);
    // Ends with the server. `execute` uses the extended protocol, as the engine does.
    std::thread::spawn(move || {
        while client.execute("SELECT pg_advisory_xact_lock(1), pg_sleep(0.02)", &[]).is_ok() {
            step();
        }
    });
    let mut is_locked =
        || observer.execute("SELECT WHERE pg_try_advisory_xact_lock(1)", &[]).unwrap() == 0;
    for _ in 0..10 {
        eventually("the lock is taken", &mut is_locked);
        suspend_idle_backend(pid.unsigned_abs());
        assert!(!is_locked());
        signal(pid.unsigned_abs(), Signal::CONT);
    }
}

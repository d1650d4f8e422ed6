//! The probes, the notifications to systemd and the startup log.

use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::process::Command;

use crate::catalog::fixtures::{WAIT_TIMEOUT, broker_on, embedded_broker, wait_until_disconnected};
use crate::support::client::uninterrupted;
use crate::support::data_dir::DataDir;
use crate::support::token::SECRET;
use crate::support::{Broker, BrokerBuilder, Server, eventually_within};

/// The statuses of `/livez` and `/readyz`.
fn probe(broker: &Broker) -> [u16; 2] {
    ["/livez", "/readyz"].map(|path| broker.plain_client().get(path).status)
}

#[test]
fn probes_need_no_token_tenant_or_database() {
    let broker = BrokerBuilder::any()
        .set("JWT_ENABLED", "on")
        .set("JWT_SECRET", SECRET)
        .set("QUEEN_TENANCY_HEADER", "on")
        .start();
    assert_eq!(probe(&broker), [200, 200]);
}

#[test]
fn readiness_waits_for_the_first_connection_only() {
    let database = Server::start().database();
    database.server().stop();
    let broker = broker_on(&database).start();
    assert_eq!(probe(&broker), [200, 503]);
    database.server().restart();
    eventually_within(WAIT_TIMEOUT, "the broker is ready", || probe(&broker) == [200, 200]);
    database.server().stop();
    wait_until_disconnected(&broker);
    assert_eq!(probe(&broker), [200, 200]);
}

#[test]
fn startup_is_reported_to_systemd_and_briefly_to_the_log() {
    let data_dir = DataDir::with_cluster();
    let path = data_dir.root().join("notify");
    let systemd = UnixDatagram::bind(&path).expect("bind socket");
    systemd.set_read_timeout(Some(4 * WAIT_TIMEOUT)).expect("set timeout");
    let receive = || {
        let mut buffer = [0; 256];
        let length = uninterrupted(|| systemd.recv(&mut buffer)).expect("a notification");
        String::from_utf8_lossy(&buffer[..length]).into_owned()
    };
    let broker = embedded_broker(&data_dir)
        .set("NOTIFY_SOCKET", path.display())
        .set("QUEEN_SHARDS", 8)
        .set("QUEEN_ALLOW_FSYNC_OFF", true)
        .spawn();
    assert_eq!(receive(), format!("READY=1\nSTATUS={}/\n", broker.url()));
    assert_eq!(probe(&broker)[0], 200);

    let ending = format!("dashboard={}/\n", broker.url());
    eventually_within(WAIT_TIMEOUT, "the URL is logged", || broker.output().contains(&ending));
    let output = broker.output();
    let (startup, _) = output.split_once(&ending).expect("checked above");
    assert!(startup.contains("driver=") && startup.matches(" INFO ").count() <= 12, "{output}");

    broker.terminate();
    assert_eq!(receive(), "STOPPING=1\n");
}

#[test]
fn readiness_is_reported_to_an_abstract_socket() {
    let name = format!("queen-test-{}", uuid::Uuid::new_v4());
    let systemd = UnixDatagram::bind_addr(&SocketAddr::from_abstract_name(&name).unwrap()).unwrap();
    systemd.set_read_timeout(Some(WAIT_TIMEOUT)).expect("set timeout");
    let _broker = BrokerBuilder::any().set("NOTIFY_SOCKET", format!("@{name}")).start();
    let mut buffer = [0; 256];
    uninterrupted(|| systemd.recv(&mut buffer)).expect("a notification");
    assert!(buffer.starts_with(b"READY=1\n"));
}

#[test]
#[ignore = "needs curl"]
fn log_ends_with_commands_that_make_a_call() {
    let broker = BrokerBuilder::any().set("QUEEN_LOG_JSON", "on").start();
    let mut message = String::new();
    eventually_within(WAIT_TIMEOUT, "the commands are logged", || {
        let last = serde_json::from_str(broker.output().lines().last().unwrap_or_default());
        let last: serde_json::Value = last.unwrap_or_default();
        message = last["message"].as_str().unwrap_or_default().to_owned();
        message.contains("first call")
    });
    let script = format!("{}\nkill $!", message.split_once('\n').unwrap().1);
    let output = Command::new("sh").args(["-c", &script]).env_clear().output().unwrap();
    assert!(output.stdout.ends_with(br#"{"payload":"Hello!"}"#), "{output:?}");
}

#[test]
fn log_has_no_commands_that_would_be_rejected() {
    let with_tokens = BrokerBuilder::any().set("JWT_ENABLED", "on").set("JWT_SECRET", SECRET);
    for builder in [with_tokens, BrokerBuilder::any().set("QUEEN_TENANCY_HEADER", "on")] {
        let broker = builder.start();
        broker.terminate();
        eventually_within(WAIT_TIMEOUT, "the log ends", || broker.output().contains("stopped"));
        assert!(!broker.output().contains("first call"));
    }
}

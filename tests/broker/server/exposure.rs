//! The defaults that keep a broker from being open to everyone.

use std::process::Command;

use crate::support::token::{SECRET, bearer};
use crate::support::{Broker, BrokerBuilder, Response};

fn public() -> BrokerBuilder {
    BrokerBuilder::any().set("QUEEN_BIND_ADDR", "0.0.0.0")
}

/// `headers` is empty, or ends with a line break.
fn list_queues(broker: &Broker, host: &str, headers: &str) -> Response {
    let request = format!("GET /api/v1/ephemeral/queues HTTP/1.1\r\nhost: {host}\r\n{headers}\r\n");
    let mut client = broker.plain_client();
    client.send_raw(request.as_bytes());
    client.read()
}

#[test]
fn key_turns_authentication_on_unless_it_is_explicitly_off() {
    let token = format!("authorization: {}\r\n", bearer("admin", "root"));
    for builder in [BrokerBuilder::any(), public()] {
        let builder = builder.set("JWT_SECRET", SECRET);
        let broker = builder.clone().start();
        assert_eq!(list_queues(&broker, "localhost", "").status, 401);
        list_queues(&broker, "queen.example", &token).expect(200);
        list_queues(&builder.set("JWT_ENABLED", "off").start(), "localhost", "").expect(200);
    }
}

#[test]
fn log_says_that_a_key_has_turned_authentication_on() {
    let broker = BrokerBuilder::any().set("JWT_SECRET", SECRET).set("QUEEN_LOG", "info").start();
    broker.wait_for_log("set JWT_ENABLED=off");
}

#[test]
fn public_address_without_authentication_is_refused() {
    for builder in [public(), public().set("JWT_ENABLED", "").set("JWT_SECRET", "")] {
        let failure = builder.try_start().expect_err("the broker has started");
        assert_eq!(failure.status.and_then(|status| status.code()), Some(78), "{failure:?}");
        assert!(failure.output.contains("JWT_ENABLED=off"), "{failure:?}");
    }
}

#[test]
fn unusable_key_is_refused_with_the_setting_that_ignores_it() {
    for name in ["JWT_PUBLIC_KEY", "JWT_JWKS_URL"] {
        let builder = BrokerBuilder::any().set(name, "/nonexistent");
        let failure = builder.try_start().expect_err("the broker has started");
        assert!(failure.output.contains("set JWT_ENABLED=off"), "{failure:?}");
        builder.set("JWT_ENABLED", "off").start();
    }
}

/// The image sets the address for every command.
#[test]
fn backup_needs_no_authentication_for_the_address() {
    let mut backup = Command::new(env!("CARGO_BIN_EXE_queen"));
    backup.args(["backup", "/nonexistent/queen.dump"]).env_clear();
    let output = backup.envs([("QUEEN_BIND_ADDR", "0.0.0.0"), ("QUEEN_DURABLE", "off")]).output();
    let error = String::from_utf8(output.unwrap().stderr).unwrap();
    assert!(error.contains("QUEEN_DURABLE") && !error.contains("JWT_ENABLED"), "{error}");
}

#[test]
fn host_name_is_checked_on_any_address_without_authentication() {
    for builder in [BrokerBuilder::any(), public().set("JWT_ENABLED", "off")] {
        let broker = builder.start();
        for host in ["a.example:6632", "a.local.example", "a.notlocal", "a.svc.example."] {
            let response = list_queues(&broker, host, &format!("origin: http://{host}\r\n"));
            response.assert_error(403, "host_not_allowed");
            assert!(response.text().contains("QUEEN_ALLOWED_HOSTS"));
        }
        for host in [
            "10.0.0.1:6632",
            "[fd00::1]:6632",
            "queen-1:6632",
            "laptop.LOCAL",
            "host.docker.internal:6632",
            "queen.default.svc",
            "queen.default.svc.cluster.local.:6632",
        ] {
            assert_eq!(list_queues(&broker, host, "").status, 200, "{host}");
        }
    }
}

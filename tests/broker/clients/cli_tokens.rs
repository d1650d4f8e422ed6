//! Commands whose tokens expire while they run.

use std::fs;
use std::net::TcpListener;
use std::process::Child;

use super::cli::Shell;
use crate::support::data_dir::DataDir;
use crate::support::token::SECRET;
use crate::support::{BrokerBuilder, eventually};

fn token(lifetime: &str) -> String {
    let shell = Shell(vec![("JWT_SECRET", SECRET.to_owned())]);
    shell.run(&[(&format!("token admin --ttl {lifetime}"), 0, ".")])
}

#[test]
fn token_covers_all_tenants_only_if_asked() {
    let builder = BrokerBuilder::any().set("JWT_SECRET", SECRET).set("JWT_ENABLED", "on");
    let broker = builder.set("QUEEN_TENANCY_HEADER", "on").start();
    let shell = Shell(vec![("JWT_SECRET", SECRET.to_owned())]);
    for (command, status) in [("token admin", 403), ("token admin --tenant *", 200)] {
        let header = format!("Bearer {}", shell.run(&[(command, 0, ".")]).trim());
        let mut client = broker.plain_client().with_header("authorization", &header);
        assert_eq!(client.get("/api/v1/system/metrics").status, status, "{command}");
    }
    shell.run(&[
        ("token admin --tenant acme", 2, "must be a UUID"),
        ("token end-user --subject ada --consume ephemeral:q --tenant *", 2, "one tenant"),
    ]);
}

struct Running(Child);

impl Drop for Running {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

#[test]
fn commands_fail_at_expiry_unless_their_token_file_is_renewed() {
    let builder = BrokerBuilder::any().set("JWT_ENABLED", "true").set("JWT_SECRET", SECRET);
    let broker = builder.set("JWT_CLOCK_SKEW", 0).start();
    let target = TcpListener::bind("127.0.0.1:0").unwrap();
    let bridge = format!("reply b --http http://{} --slots 1", target.local_addr().unwrap());
    let directory = DataDir::empty();
    let file = directory.root().join("token");
    let (mut shell, lasting) = (Shell::at(&broker), token("1h"));

    let expiring = token("4s");
    shell.0.push(("QUEEN_TOKEN", expiring.trim().to_owned()));
    let failing = ["reply a", &bridge, "subscribe c"].map(|line| Running(shell.spawn(line)));
    shell.0.push(("QUEEN_TOKEN_FILE", file.display().to_string()));
    fs::write(&file, expiring).unwrap();
    let _renewing = Running(shell.spawn("reply renewing"));
    shell.run(&[("request renewing 7 --wait", 0, "7")]);
    fs::write(&file, lasting).unwrap();

    for mut command in failing {
        eventually("the command has exited", || command.0.try_wait().unwrap().is_some());
        assert_eq!(command.0.wait().unwrap().code(), Some(4));
    }
    shell.run(&[("request renewing 7 --wait", 0, "7"), ("members a --token wrong", 4, "401")]);
    fs::remove_file(&file).unwrap();
    shell.run(&[("members a", 2, "cannot read the token file"), ("completions bash", 0, "queen")]);
}

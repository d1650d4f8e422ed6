//! Counts the other work that a shard does while a call waits, by running the shard one system call
//! at a time.

use std::fs;
use std::net::Shutdown;

use nix::sys::ptrace;
use nix::sys::wait::{WaitPidFlag, waitpid};
use nix::unistd::Pid;
use serde_json::json;

use crate::support::session::calls::Frame;
use crate::support::setup::in_parallel;
use crate::support::{Broker, BrokerBuilder, Session, Setup};

const OTHERS: usize = 200;
const MARKER: &str = "marker";

struct SteppedShard {
    thread: Pid,
    caller: Session,
    worker: Session,
}

impl SteppedShard {
    fn new(broker: &Broker) -> SteppedShard {
        let (caller, mut worker) = (broker.session(), broker.session());
        worker.serve("service", json!({}));
        let thread = broker.stop_thread("shard-0");
        waitpid(thread, Some(WaitPidFlag::__WALL)).unwrap();
        SteppedShard { thread, caller, worker }
    }

    fn run_until(&self, condition: impl Fn() -> bool) {
        while !condition() {
            ptrace::syscall(self.thread, None).unwrap();
            waitpid(self.thread, Some(WaitPidFlag::__WALL)).unwrap();
        }
    }

    /// Returns as soon as the reply has been written.
    fn call(&mut self) {
        self.caller.call(Frame::call("service", MARKER));
        self.run_until(|| has_marker(&self.worker));
        self.worker.echo();
        self.run_until(|| has_marker(&self.caller));
    }
}

impl Drop for SteppedShard {
    fn drop(&mut self) {
        let _ = ptrace::detach(self.thread, None);
    }
}

fn has_marker(session: &Session) -> bool {
    let mut bytes = [0; 256];
    session.stream().set_nonblocking(true).unwrap();
    let count = session.stream().peek(&mut bytes).unwrap_or(0);
    session.stream().set_nonblocking(false).unwrap();
    String::from_utf8_lossy(&bytes[..count]).contains(MARKER)
}

fn with_subscribers(test: impl Fn(&Broker, Vec<Session>) + Sync) {
    in_parallel(&Setup::each_driver_with(1), |&setup| {
        let broker = BrokerBuilder::new(setup).start();
        let mut subscribers = Vec::from_iter((0..OTHERS).map(|_| broker.session()));
        for subscriber in &mut subscribers {
            subscriber.subscribe("news", json!({"credit": 1}));
        }
        test(&broker, subscribers);
    });
}

#[test]
fn call_waits_behind_at_most_64_writes_of_a_fan_out() {
    with_subscribers(|broker, subscribers| {
        let writes = || subscribers.iter().filter(|it| has_marker(it)).count();
        let mut publisher = broker.session();
        let mut shard = SteppedShard::new(broker);
        publisher.call(Frame::publish("news", MARKER));
        shard.run_until(|| writes() > 0);
        shard.call();
        // Usually 24. A busy kernel can deliver a packet one step late.
        assert!(writes() <= 64, "{} writes", writes());
    });
}

#[test]
fn accepting_does_not_outrun_closing() {
    in_parallel(&Setup::each_driver_with(1), |&setup| {
        let broker = BrokerBuilder::new(setup).set("QUEEN_MAX_CONNECTIONS", 100).start();
        let mut clients = Vec::new();
        broker.while_stopped(|| {
            clients.resize_with(2 * OTHERS, || {
                let mut client = broker.plain_client();
                client.send("GET", "/livez", None);
                client.stream().shutdown(Shutdown::Write).unwrap();
                client
            });
        });
        for mut client in clients {
            client.read().expect(200);
        }
    });
}

#[test]
fn call_waits_behind_few_closes_of_a_mass_disconnect() {
    with_subscribers(|broker, subscribers| {
        let files = || fs::read_dir(format!("/proc/{}/fd", broker.pid())).unwrap().count();
        let mut shard = SteppedShard::new(broker);
        let before = files();
        drop(subscribers);
        shard.call();
        let closes = before.saturating_sub(files());
        assert!(closes <= 64, "{closes} closes");
    });
}

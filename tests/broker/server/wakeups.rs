//! The end of a call does not wake the home shard of its service, unless another call waits.

use serde_json::json;

use crate::support::cores::CorePool;
use crate::support::session::calls::Frame;
use crate::support::{Broker, BrokerBuilder, Session, Setup};

const CALLS: usize = 200;

/// A session on shard 0, which is both the caller and the only worker of a service on shard 1.
struct RemoteService {
    broker: Broker,
    session: Session,
    name: String,
    worker: u32,
}

impl RemoteService {
    fn start() -> RemoteService {
        let broker = BrokerBuilder::new(Setup::with_shards(2)).set("QUEEN_SPIN_US", 0).start();
        let client = CorePool::new(broker.address(), 2).take(0);
        let mut session = Session::connect(client, json!({}));
        let hops = || broker.sample(r#"queen_core_hops_total{core="0"}"#);
        let remote = (0..64).map(|number| format!("service-{number}")).find_map(|name| {
            let (worker, before) = (session.serve(&name, json!({})), hops());
            let id = session.call(Frame::call(&name, 0));
            session.echo();
            session.reply(id);
            (hops() >= before + 2.0).then_some((name, worker))
        });
        let (name, worker) = remote.expect("a name hashes to shard 1");
        RemoteService { broker, session, name, worker }
    }

    fn call_all(&mut self, count: usize) {
        // Waiting calls would be shed if only the ticks of the service noticed a free slot.
        let call = Frame::call(&self.name, 0).with_timeout_ms(15_000);
        for id in self.session.call_all(vec![call; count]) {
            self.session.echo();
            self.session.reply(id);
        }
    }
}

#[test]
fn finished_call_wakes_the_home_shard_only_if_a_call_waits() {
    let mut service = RemoteService::start();
    let wakeups = |broker: &Broker| broker.sample(r#"queen_core_wakeups_total{core="1"}"#);
    let before = wakeups(&service.broker);
    for _ in 0..CALLS {
        service.call_all(1);
        // Otherwise one wake-up could serve both the end of this call and the next call.
        service.session.ping();
    }
    let count = wakeups(&service.broker) - before;
    assert!(count < 1.1 * CALLS as f64, "{count} wake-ups");
    service.call_all(CALLS);
}

#[test]
fn finished_call_does_not_overtake_the_departure_of_its_worker() {
    let RemoteService { broker, mut session, name, worker } = RemoteService::start();
    let ids = session.call_all([1, 2].map(|number| Frame::call(&name, number)));
    let running = session.next_call();
    let home = broker.hold_shard(1);
    session.send(json!({"op": "unserve", "id": 99, "member": worker}));
    session.send_data([running.echo()]);
    assert_eq!(session.reply(ids[0]), 1);
    drop(home);
    assert_eq!(session.result(&json!(99))["status"], 200);
    assert_eq!(session.received_calls(), []);
}

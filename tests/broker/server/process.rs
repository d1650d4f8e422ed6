//! Process lifecycle: startup, configuration errors, CPU pinning, shutdown and restart.

use std::fs;
use std::process::Command;
use std::time::Duration;

use rustix::thread::{CpuSet, sched_getaffinity};
use serde_json::json;

#[cfg(feature = "glommio")]
use crate::support::broker::EXIT_DRIVER_UNAVAILABLE;
use crate::support::broker::{EXIT_ADDRESS_IN_USE, free_port};
use crate::support::queue::numbers;
use crate::support::session::calls::Frame;
use crate::support::{Broker, BrokerBuilder, Setup, each_builder, eventually, poll};

fn each_dedicated_broker(test: impl Fn(Broker) + Sync) {
    each_builder(|builder| {
        test(builder.start());
    });
}

/// Fills a queue, stops the broker with `stop` and asserts that it restarts empty.
fn assert_empty_after(stop: impl Fn(&Broker) + Sync) {
    each_dedicated_broker(|broker| {
        let queue = broker.queue("restart");
        queue.configure(json!({"maxLength": 7}));
        queue.push(&numbers(0..3));
        let message = queue.pop_one("group=g");
        stop(&broker);
        let next = broker.restart();
        let queue = next.queue_named(&queue.name);
        let list = queue.get("/api/v1/ephemeral/queues").expect(200);
        assert_eq!(list, json!({"queues": [], "count": 0, "cellBytes": 0}));
        let outcome = queue.settle_one(Some("g"), &message.id, "completed");
        assert_eq!(outcome, "stale");
        assert_eq!(queue.pop("group=g"), []);
        queue.push(&[json!("restarted")]);
        assert_ne!(queue.pop_one("group=g").id, message.id);
    });
}

#[test]
fn restart_discards_messages() {
    assert_empty_after(Broker::terminate);
}

#[test]
fn kill_discards_messages() {
    assert_empty_after(Broker::kill);
}

fn assert_drains_parked_pops(signal: impl Fn(&Broker) + Sync) {
    each_dedicated_broker(|broker| {
        let queue = broker.queue("stop");
        let mut parked: Vec<_> = (0..20)
            .map(|number| {
                let query = format!("group=g{}&partition=p{number}", number % 3);
                queue.park(broker.client(), &query)
            })
            .collect();
        let _idle = broker.client();
        signal(&broker);
        for pop in &mut parked {
            let response = pop.response();
            assert_eq!(response.expect(200)["messages"], json!([]));
        }
        let status = broker.wait_for_exit();
        assert_eq!(status.code(), Some(0), "{}", broker.output());
    });
}

#[test]
fn sigterm_drains_parked_pops() {
    assert_drains_parked_pops(Broker::send_sigterm);
}

#[test]
fn sigint_drains_parked_pops() {
    assert_drains_parked_pops(Broker::send_sigint);
}

#[test]
fn only_sigint_cuts_a_drain_short() {
    let broker = BrokerBuilder::any().start();
    let (mut caller, mut worker) = (broker.session(), broker.session());
    worker.serve("s", json!({"slots": 2}));
    let ids = caller.call_all([1, 2].map(|payload| Frame::call("s", payload)));
    let calls = [worker.next_call(), worker.next_call()];
    for _ in 0..3 {
        broker.send_sigterm();
        broker.wait_for_log("waiting up to");
        // Gives the broker time to exit too early.
        poll::sleep(Duration::from_millis(100));
    }
    worker.send_data([calls[0].echo()]);
    assert_eq!(caller.reply(ids[0]), 1);
    broker.send_sigint();
    assert_eq!(broker.wait_for_exit().code(), Some(130), "{}", broker.output());
}

#[test]
fn stalled_clients_do_not_block_shutdown() {
    each_dedicated_broker(|broker| {
        let queue = broker.queue("stop-held");
        let large = json!("x".repeat(1_000_000));
        queue.push(&vec![large; 15]);
        let mut half = broker.client();
        half.send_raw(
            b"POST /api/v1/ephemeral/push HTTP/1.1\r\nhost: x\r\ncontent-length: 9\r\n\r\n{",
        );
        let mut slow = broker.client();
        slow.send("GET", &queue.pop_target("batch=15"), None);
        broker.send_sigterm();
        // A broker that exceeds its time limit exits with an error.
        let status = broker.wait_for_exit();
        assert_eq!(status.code(), Some(0), "{}", broker.output());
    });
}

#[test]
fn port_conflict_error_names_the_remedy() {
    each_dedicated_broker(|broker| {
        let port = broker.address().port();
        let failure = BrokerBuilder::any().start_expecting_failure(port);
        let status = failure.status.and_then(|status| status.code());
        assert_eq!(status, Some(EXIT_ADDRESS_IN_USE), "{failure:?}");
        assert!(failure.output.contains(&port.to_string()), "{failure:?}");
        assert!(failure.output.contains("ss -ltnp"), "{failure:?}");
        assert_eq!(broker.client().get("/health").status, 200);
    });
}

#[test]
fn restart_can_rebind_port() {
    each_dedicated_broker(|mut broker| {
        for _ in 0..3 {
            // Connections that the broker closes first stay in TIME_WAIT.
            let clients: Vec<_> = (0..20)
                .map(|_| {
                    let mut client = broker.client();
                    client.get("/health");
                    client
                })
                .collect();
            broker.terminate();
            drop(clients);
            broker = broker.restart();
        }
    });
}

#[test]
#[ignore = "needs strace"]
fn one_of_two_brokers_that_start_on_one_port_fails() {
    let delayed = BrokerBuilder::any().with_syscall_fault("listen", "delay_enter=120s").spawn();
    delayed.wait_for_syscall("listen");
    let other = BrokerBuilder::any().start_on(delayed.address().port()).expect("the port is free");
    delayed.end_syscall_fault();
    assert_eq!(delayed.wait_for_exit().code(), Some(EXIT_ADDRESS_IN_USE));
    assert!(other.is_healthy());
}

#[test]
fn invalid_settings_are_reported_together() {
    let output = Command::new(env!("CARGO_BIN_EXE_queen"))
        .env_clear()
        .env("PORT", "not-a-port")
        .env("QUEEN_IO", "carrier-pigeon")
        .env("QUEEN_EPHEMERAL_LEASE_S", "0")
        .output()
        .expect("the binary starts");
    assert_eq!(output.status.code(), Some(78), "{output:?}");
    let text = String::from_utf8_lossy(&output.stderr);
    for name in ["PORT", "QUEEN_IO", "QUEEN_EPHEMERAL_LEASE_S"] {
        assert!(text.contains(name), "{name} in {text}");
    }
}

/// This process's CPU affinity, which brokers inherit.
pub(super) fn usable_cpus() -> Vec<usize> {
    let mask = sched_getaffinity(None).expect("CPU affinity");
    (0..CpuSet::MAX_CPU).filter(|&cpu| mask.is_set(cpu)).collect()
}

#[test]
fn pinning_to_unavailable_cpu_is_rejected() {
    let unusable = CpuSet::MAX_CPU;
    let failure = BrokerBuilder::any()
        .set("QUEEN_SHARDS", 1)
        .set("QUEEN_PIN", unusable)
        .set("QUEEN_TTL_TICK_MS", 0)
        .start_expecting_failure(free_port());
    let status = failure.status.and_then(|status| status.code());
    assert_eq!(status, Some(78), "{failure:?}");
    for part in
        [&format!("QUEEN_PIN lists unavailable CPU {unusable}; usable CPUs: "), "QUEEN_TTL_TICK_MS"]
    {
        assert!(failure.output.contains(part), "{part} in {failure:?}");
    }
}

/// The `Cpus_allowed_list` of the named broker thread.
fn allowed_cpus(broker: &Broker, thread: &str) -> Option<String> {
    let tasks = fs::read_dir(format!("/proc/{}/task", broker.pid())).expect("read /proc");
    let read = |task: &fs::DirEntry, file| fs::read_to_string(task.path().join(file)).ok();
    let task = tasks
        .filter_map(Result::ok)
        .find(|task| read(task, "comm").is_some_and(|name| name.trim() == thread))?;
    let status = read(&task, "status")?;
    let list = status.lines().find_map(|line| line.strip_prefix("Cpus_allowed_list:"));
    list.map(|list| list.trim().to_owned())
}

#[test]
fn pinning_sets_thread_affinity() {
    for setup in Setup::each_driver_with(1) {
        let cpu = *usable_cpus().last().expect("CPU");
        let builder = BrokerBuilder::new(setup);
        let broker = builder.clone().set("QUEEN_PIN", cpu).start();
        assert_eq!(allowed_cpus(&broker, "shard-0"), Some(cpu.to_string()));
        let expected = format!("1 shard pinned to CPU {cpu} (from QUEEN_PIN)");
        eventually("the CPU placement is logged", || broker.output().contains(&expected));
        let others = allowed_cpus(&broker, "queen");
        broker.terminate();
        let unpinned = builder.set("QUEEN_PIN", "off").start();
        assert_eq!(allowed_cpus(&unpinned, "shard-0"), others);
        eventually("the CPU placement is logged", || {
            unpinned.output().contains("shards and engine are not pinned")
        });
    }
}

#[test]
#[ignore = "needs two_cpus"]
fn pin_list_overrides_the_inherited_affinity() {
    let [inherited, .., listed] = usable_cpus()[..] else { panic!("this test needs two CPUs") };
    let (inherited, listed) = (inherited.to_string(), listed.to_string());
    let builder = BrokerBuilder::new(Setup::with_shards(1)).set("QUEEN_PIN", &listed);
    let broker = builder.wrapped_in(&["taskset", "-c", &inherited]).start();
    assert_eq!(allowed_cpus(&broker, "shard-0"), Some(listed));
    assert_eq!(allowed_cpus(&broker, "queen"), Some(inherited));
}

#[test]
fn startup_logs_driver_and_address() {
    for &setup in Setup::all() {
        let broker = BrokerBuilder::new(setup).start();
        let port = broker.address().port().to_string();
        crate::support::eventually("the log names both", || {
            let output = broker.output();
            output.contains(setup.driver.name()) && output.contains(&port)
        });
    }
}

#[cfg(feature = "glommio")]
#[test]
fn glommio_requires_enough_locked_memory() {
    let script = "ulimit -l 64 && exec timeout 60 \"$0\" --io glommio --port 0 --shards 1";
    let output = Command::new("sh")
        .args(["-c", script, env!("CARGO_BIN_EXE_queen")])
        .env("QUEEN_DURABLE", "off")
        .env("QUEEN_BIND_ADDR", "127.0.0.1")
        .output()
        .expect("shell");
    let status = output.status.code();
    assert_eq!(status, Some(EXIT_DRIVER_UNAVAILABLE), "{output:?}");
    let text = String::from_utf8_lossy(&output.stderr);
    for part in ["glommio", "512 KiB of locked memory", "limit is 64 KiB", "ulimit -l"] {
        assert!(text.contains(part), "{part} in {text}");
    }
}

#[test]
fn auto_finds_driver() {
    let broker = BrokerBuilder::any().set("QUEEN_IO", "auto").start();
    let queue = broker.queue("auto");
    queue.push(&[json!(1)]);
    assert_eq!(queue.pop_payloads(""), [json!(1)]);
    broker.terminate();
}

#[test]
fn connection_limit_returns_503() {
    each_builder(|builder| {
        let broker = builder.set("QUEEN_MAX_CONNECTIONS", 16).start();
        let mut kept = Vec::new();
        crate::support::eventually("the connection limit is reached", || {
            let mut client = broker.plain_client();
            client.send("GET", "/api/v1/ephemeral/queues", None);
            match client.try_read() {
                Ok(response) if response.status == 503 => true,
                Ok(_) => {
                    kept.push(client);
                    false
                }
                Err(err) => panic!("no response: {err}"),
            }
        });
        assert!(kept.len() <= 16, "{} connections", kept.len());
        broker.plain_client().get("/livez").expect(200);
        kept.clear();
        crate::support::eventually("connections are accepted again", || {
            let mut client = broker.plain_client();
            client.send("GET", "/api/v1/ephemeral/queues", None);
            client.try_read().is_ok_and(|response| response.status == 200)
        });
    });
}

#[test]
fn help_succeeds_and_unknown_flag_fails() {
    let output = Command::new(env!("CARGO_BIN_EXE_queen"))
        .env_clear()
        .arg("--help")
        .output()
        .expect("the binary starts");
    assert!(output.status.success(), "{output:?}");
    assert!(String::from_utf8_lossy(&output.stdout).contains("--port"));
    let output = Command::new(env!("CARGO_BIN_EXE_queen"))
        .env_clear()
        .args(["--port", &free_port().to_string(), "--durable", "off"])
        .arg("--no-such-flag")
        .output()
        .expect("the binary starts");
    assert!(!output.status.success(), "{output:?}");
}

//! Affinity masks that change while the broker runs.

use std::fs;

use rustix::thread::{CpuSet, Pid, sched_getaffinity, sched_setaffinity};
use serde_json::json;

use super::process::usable_cpus;
use crate::durable::fixture::wait_until_connected;
use crate::support::{Broker, BrokerBuilder, Database, Setup, eventually};

const RESTORED: &str = "threads are pinned again";
const LOST: &str = "cannot pin threads";

/// With glommio, a helper thread would have the name of the shard.
fn one_shard() -> BrokerBuilder {
    BrokerBuilder::new(Setup::with_shards(1)).set("QUEEN_IO", "epoll")
}

fn mask(cpus: &[usize]) -> CpuSet {
    let mut mask = CpuSet::new();
    cpus.iter().for_each(|&cpu| mask.set(cpu));
    mask
}

fn has_cpu(thread: Pid, cpu: usize) -> bool {
    sched_getaffinity(Some(thread)) == Ok(mask(&[cpu]))
}

fn threads(broker: &Broker) -> Vec<(String, Pid)> {
    let tasks = fs::read_dir(format!("/proc/{}/task", broker.pid())).unwrap().flatten();
    let threads = tasks.filter_map(|task| {
        let name = fs::read_to_string(task.path().join("comm")).ok()?;
        Some((name.trim().to_owned(), Pid::from_raw(task.file_name().to_str()?.parse().ok()?)?))
    });
    threads.collect()
}

fn wait_for_thread(broker: &Broker, name: &str) -> Pid {
    let mut found = Vec::new();
    // A new thread briefly has the name of its parent.
    eventually(&format!("one thread is named {name}"), || {
        found = threads(broker);
        found.retain(|thread| thread.0 == name);
        found.len() == 1
    });
    found[0].1
}

/// Waits until the thread that checks the pins has gone to sleep twice.
fn wait_for_check(broker: &Broker) {
    let path = format!("/proc/{}/status", wait_for_thread(broker, "history").as_raw_pid());
    let sleeps = || -> u64 {
        let status = fs::read_to_string(&path).unwrap();
        let count = status.lines().find_map(|line| line.strip_prefix("voluntary_ctxt_switches:"));
        count.unwrap().trim().parse().unwrap()
    };
    let before = sleeps();
    eventually("the pins are checked", || sleeps() >= before + 2);
}

fn shard_log_lines(broker: &Broker, text: &str) -> usize {
    broker.output().lines().filter(|line| line.contains(text) && line.contains("shard-0")).count()
}

fn needs_attention(broker: &Broker) -> bool {
    let list = broker.plain_client().get("/api/v1/activity/attention").expect(200);
    list["items"].as_array().unwrap().iter().any(|item| item["kind"] == "unpinned_threads")
}

#[test]
#[ignore = "needs two_cpus"]
fn every_pinned_thread_is_pinned_again() {
    let [shard_cpu, .., engine_cpu] = usable_cpus()[..] else { panic!("this test needs two CPUs") };
    let database = Database::create();
    let builder = one_shard().set("QUEEN_PIN", format!("{shard_cpu},{engine_cpu}"));
    let broker = builder.on_database(&database).start();
    wait_until_connected(&broker);
    // This starts a database worker.
    broker.plain_client().post("/api/v1/configure", &json!({"queue": "q"})).expect(200);
    for name in ["engine", "retention", "catalog", "heartbeat", "history"] {
        let thread = wait_for_thread(&broker, name);
        eventually(&format!("{name} is pinned"), || has_cpu(thread, engine_cpu));
    }
    let shard = wait_for_thread(&broker, "shard-0");
    let mut beside_engine = threads(&broker);
    beside_engine.retain(|&(_, thread)| has_cpu(thread, engine_cpu));

    for (_, thread) in threads(&broker) {
        // The thread may have exited.
        let _ = sched_setaffinity(Some(thread), &mask(&usable_cpus()));
    }
    eventually("the shard is pinned again", || has_cpu(shard, shard_cpu));
    for thread in beside_engine {
        eventually(&format!("{} is pinned again", thread.0), || {
            has_cpu(thread.1, engine_cpu) || !threads(&broker).contains(&thread)
        });
    }
    eventually("that is logged", || shard_log_lines(&broker, RESTORED) > 0);
    wait_for_check(&broker);
    assert_eq!(shard_log_lines(&broker, RESTORED), 1);
    assert_eq!(broker.sample("queen_unpinned_threads"), 0.0);
}

#[test]
#[ignore = "needs two_cpus, strace"]
fn cpu_that_is_not_allowed_is_reported_until_it_is() {
    let cpu = usable_cpus()[0];
    // This is the error for a CPU outside the cpuset.
    let builder = one_shard().with_syscall_fault("sched_setaffinity", "error=EINVAL");
    let broker = builder.set("QUEEN_PIN", cpu).start();
    eventually("a warning is logged", || shard_log_lines(&broker, LOST) > 0);
    eventually("the attention list shows it", || needs_attention(&broker));
    assert!(broker.sample("queen_unpinned_threads") > 0.0);

    broker.end_syscall_fault();
    eventually("the metric returns to 0", || broker.sample("queen_unpinned_threads") == 0.0);
    assert!(!needs_attention(&broker));
    assert!(has_cpu(wait_for_thread(&broker, "shard-0"), cpu));
    eventually("that is logged", || shard_log_lines(&broker, RESTORED) > 0);
    assert_eq!(shard_log_lines(&broker, LOST), 1);
}

#[test]
#[ignore = "needs two_cpus"]
fn masks_are_left_alone_without_pinning() {
    let cpu = usable_cpus()[0];
    let broker = one_shard().set("QUEEN_PIN", "off").start();
    let threads = ["shard-0", "history"].map(|name| wait_for_thread(&broker, name));
    for thread in threads {
        sched_setaffinity(Some(thread), &mask(&[cpu])).unwrap();
    }
    wait_for_check(&broker);
    assert!(threads.into_iter().all(|thread| has_cpu(thread, cpu)));
    assert_eq!(broker.sample("queen_unpinned_threads"), 0.0);
}

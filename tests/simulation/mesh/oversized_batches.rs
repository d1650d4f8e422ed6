//! Batches that are larger than their `dropOldest` queue: budgets, defaults and long evictions.

use queen_ephemeral::registry::OptionRules;
use queen_ephemeral::types::{Command, Grant, Policy, Push, QueueOptions, Reply};
use queen_types::{PartitionName, RequestError};

use super::broker::{Broker, IDLE_MS, brokers, large, name, pop, small};
use super::cores::MeshConfig;
use super::hops::config;

const TWO_MESSAGES: &str = r#"{"maxLength":2,"policy":"dropOldest"}"#;

#[test]
fn batch_must_fit_the_budgets() {
    for (broker_bytes, max_bytes) in [(1_000, None), (1 << 20, Some(1_000))] {
        let config = MeshConfig { cores: 3, broker_bytes, ..config() };
        let mut broker = Broker::with_config(config, max_bytes.is_some());
        let grant = Grant { enabled: true, max_bytes, max_queues: None, messages_per_second: None };
        broker.mesh.registry.set_grants(vec![(broker.tenant, grant)]);
        broker.configure("q", TWO_MESSAGES);
        broker.push("q", "a", large(100)).unwrap();

        let never = broker.push("q", "b", small(1_001)).unwrap_err();
        assert!(matches!(never, RequestError::PushTooLarge { .. }), "{never:?}");
        let not_now = broker.push("q", "b", small(1_000)).unwrap_err();
        assert!(
            matches!(
                not_now,
                RequestError::Unavailable { .. } | RequestError::QuotaExceeded { .. }
            ),
            "{not_now:?}"
        );
        assert_eq!(broker.take(pop("q", None, "g")), large(100));

        broker.push("q", "b", small(1_000)).unwrap();
        assert_eq!(broker.mesh.registry.broker().used(), 2);
        // So soon after an eviction, the push first waits for the budget.
        assert_eq!(broker.push("q", "b", small(1_000)), Err(not_now));
        broker.check();
    }
}

#[test]
fn first_push_follows_the_tenants_default_policy() {
    let config = MeshConfig { cores: 3, queue_length: 50, ..config() };
    let mut broker = Broker::with_config(config, true);
    let error = broker.push("q", "a", small(100)).unwrap_err();
    assert!(matches!(error, RequestError::PushTooLarge { .. }), "{error:?}");
    assert_eq!(broker.length("q"), None);

    let options = QueueOptions { policy: Policy::DropOldest, ..QueueOptions::default() };
    let rules = OptionRules { defaults: [(broker.tenant, options)].into(), ..Default::default() };
    broker.mesh.registry.update_rules(|_| rules.clone());
    broker.push("q", "a", small(100)).unwrap();
    assert_eq!(broker.length("q"), Some(50));
}

#[test]
fn concurrent_batches_end_within_the_limit() {
    for mut broker in brokers().chain([Broker::new(24, false, IDLE_MS)]) {
        broker.configure("q", TWO_MESSAGES);
        broker.take(pop("q", None, "g"));
        let pushes = ["a", "b", "c", "d", "e", "f"].map(|it| broker.submit(push(it, 5_000)));
        for id in pushes {
            assert!(matches!(broker.wait(id), Ok(Reply::Pushed(it)) if it.count == 5_000));
        }
        assert_eq!(broker.backlog("g"), Some((2, 29_998)));
        broker.check();
    }
}

#[test]
fn change_to_reject_ends_the_eviction_and_answers_the_push() {
    for mut broker in brokers() {
        broker.configure("q", TWO_MESSAGES);
        broker.take(pop("q", None, "g"));
        let id = broker.submit(push("a", 10_000));
        broker.sleep(0);
        assert!(broker.reply(id).is_none(), "the eviction takes several events");

        broker.configure("q", r#"{"maxLength":2}"#);
        assert!(matches!(broker.wait(id), Ok(Reply::Pushed(it)) if it.count == 10_000));
        let (pending, skipped) = broker.backlog("g").unwrap();
        assert!(pending > 2 && pending + skipped == 10_000, "{pending} and {skipped}");
        assert!(matches!(broker.push("q", "a", small(1)), Err(RequestError::QueueFull { .. })));
        assert_eq!(broker.take(pop("q", None, "g")).len() as u64, pending);
        broker.push("q", "a", small(1)).unwrap();
        broker.check();
    }
}

fn push(partition: &str, count: usize) -> Command<'_> {
    let partition = PartitionName::new(partition).unwrap();
    Command::Push(Push {
        queue: name("q"),
        partition,
        payloads: small(count).into(),
        ttls_ms: Vec::new(),
    })
}

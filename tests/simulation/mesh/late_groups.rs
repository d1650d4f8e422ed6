//! A group that leases messages which the other groups have already consumed.

use queen_ephemeral::types::{AckOutcome, Pop};

use super::broker::{Broker, brokers, large, lease, pop, small};

fn with_lingering(mut broker: Broker, options: &str, messages: usize) -> Broker {
    broker.configure("q", options);
    broker.push("q", "a", small(messages)).unwrap();
    assert_eq!(broker.take(pop("q", Some("a"), "first")).len(), messages);
    broker
}

#[test]
fn leased_message_comes_again_after_its_time_to_linger() {
    for partition in [Some("a"), None] {
        for mut broker in brokers().map(|it| with_lingering(it, "{}", 10)) {
            broker.sleep(31_000);
            assert_eq!(broker.take(lease("q", partition, "late")).len(), 10);
            assert_eq!(broker.length("q"), Some(10));
            broker.sleep(120_000);

            let popped = broker.popped(lease("q", partition, "late"));
            assert_eq!(Vec::from_iter(popped.messages.iter().map(|it| it.attempts)), [2; 10]);
            assert_eq!(broker.ack("late", &popped, true), [AckOutcome::Acked; 10]);
            assert_eq!(broker.take(pop("q", Some("a"), "first")).len(), 0);
            assert_eq!((broker.length("q"), broker.mesh.registry.broker().used()), (Some(0), 0));
            broker.check();
        }
    }
}

#[test]
fn message_that_does_not_fit_the_queue_is_skipped() {
    for options in [r#"{"maxLength":10}"#, r#"{"maxBytes":10,"policy":"dropOldest"}"#] {
        for mut broker in brokers().map(|it| with_lingering(it, options, 10)) {
            broker.push("q", "a", small(7)).unwrap();
            let late = Pop { gaps: true, ..lease("q", Some("a"), "late") };
            assert!(broker.popped(Pop { batch: 0, ..late.clone() }).gap);
            for expected in [(3, false), (7, true)] {
                let popped = broker.popped(late.clone());
                assert_eq!((popped.messages.len(), popped.gap), expected);
            }
            assert_eq!((broker.backlog("late"), broker.length("q")), (Some((0, 7)), Some(10)));
            assert_eq!(broker.take(pop("q", Some("a"), "autoAck")).len(), 17);
            broker.check();
        }
    }
}

#[test]
fn batch_ends_where_its_acks_would_make_room() {
    for partition in [Some("a"), None] {
        for mut broker in brokers().map(|it| with_lingering(it, r#"{"maxLength":10}"#, 10)) {
            broker.push("q", "a", small(10)).unwrap();
            broker.take(pop("q", Some("a"), "first"));
            for _ in 0..2 {
                let popped = broker.popped(lease("q", partition, "late"));
                assert_eq!(broker.ack("late", &popped, true), [AckOutcome::Acked; 10]);
            }
            assert_eq!(broker.backlog("late"), Some((0, 0)));
        }
    }
}

#[test]
fn message_that_does_not_fit_the_broker_is_skipped() {
    for mut broker in brokers().take(2).map(|it| with_lingering(it, "{}", 10)) {
        broker.push("other", "a", large((8 << 20) - 4)).unwrap();
        assert_eq!([(); 2].map(|()| broker.take(lease("q", None, "late")).len()), [4, 0]);
        assert_eq!((broker.backlog("late"), broker.length("q")), (Some((0, 6)), Some(4)));
    }
}

#[test]
fn leased_message_is_the_first_to_be_evicted() {
    let options = r#"{"maxLength":2,"policy":"dropOldest"}"#;
    for room in ["b", "c", "d", "e"] {
        for mut broker in brokers().map(|it| with_lingering(it, options, 1)) {
            broker.push("q", room, small(1)).unwrap();
            broker.take(lease("q", Some("a"), "late"));
            broker.push("q", room, small(1)).unwrap();
            assert_eq!(broker.take(pop("q", Some(room), "reader")).len(), 2);
        }
    }
}

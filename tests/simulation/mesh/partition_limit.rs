//! A declared queue with a partition for each session, in a broker that has room for about 8,000.

use queen_ephemeral::types::{Command, Pop};
use queen_types::RequestError;

use super::broker::{Broker, IDLE_MS, pop, small};

const SESSIONS: usize = 10_000;

fn broker(has_tenancy: bool) -> Broker {
    let mut broker = Broker::new(2, has_tenancy, IDLE_MS);
    broker.configure("q", "{}");
    broker
}

/// Pushes a message to a new partition, and has each reader consume it.
fn run_session(
    broker: &mut Broker,
    number: usize,
    readers: &[Pop<'_>],
) -> Result<(), RequestError> {
    let session = number.to_string();
    broker.push("q", &session, small(1))?;
    for reader in readers {
        let partition = reader.partition.as_ref().map(|_| session.as_str());
        let group = reader.group.as_str();
        let popped = broker.popped(Pop { auto_ack: reader.auto_ack, ..pop("q", partition, group) });
        assert_eq!(popped.messages.len(), 1);
        if !reader.auto_ack {
            broker.ack(group, &popped, true);
        }
    }
    Ok(())
}

fn by_name(group: &str) -> Pop<'_> {
    pop("q", Some("session"), group)
}

#[test]
fn sessions_run_indefinitely_unless_two_groups_name_them() {
    for (has_tenancy, readers) in [
        (false, vec![by_name("worker")]),
        (true, vec![Pop { auto_ack: false, ..by_name("worker") }]),
        (false, vec![pop("q", None, "worker"), pop("q", None, "audit")]),
    ] {
        let mut broker = broker(has_tenancy);
        // A backlog in one partition is not mistaken for many partitions with a message.
        if readers.len() == 1 {
            broker.push("q", "backlog", small(5_000)).unwrap();
        }
        (0..SESSIONS).for_each(|it| run_session(&mut broker, it, &readers).unwrap());
        broker.sleep(2 * IDLE_MS);
        assert!(broker.mesh.registry.cursors() <= 2);
        broker.check();
    }
}

#[test]
fn partitions_that_must_stay_stop_only_their_own_queue() {
    for readers in [vec![by_name("worker"), by_name("audit")], vec![]] {
        for has_tenancy in [false, true] {
            let mut broker = broker(has_tenancy);
            let err = (0..SESSIONS).find_map(|it| run_session(&mut broker, it, &readers).err());
            let text = err.unwrap().to_string();
            assert!(text.contains("half of the memory"), "{text}");
            assert_eq!(text.contains("groupExpiresMs"), !readers.is_empty(), "{text}");

            // New groups cannot take the rest either.
            let join = |number: usize| {
                let group = number.to_string();
                broker.call(Command::Pop(Pop { batch: 0, ..pop("q", None, &group) })).is_err()
            };
            assert!((0..100).position(join).is_some_and(|joined| joined > 0));
            broker.push("q", "0", small(1)).unwrap();
            broker.push("other", "a", small(1_000)).unwrap();
            assert_eq!(broker.take(pop("other", None, "worker")).len(), 1_000);
            broker.check();
        }
    }
}

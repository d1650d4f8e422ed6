//! A pop, an ack or a transaction is paused while the new leader works on the same messages.

use super::*;

/// Runs `case` at each step, on a new queue that contains the messages `a` and `b`. It returns whether
/// the paused commit took effect, which must happen at some steps and not at others.
fn at_each_step(mut case: impl FnMut(&mut Pair, &str, u64) -> bool) {
    let mut pair = Pair::start();
    let committed = Vec::from_iter(COMMIT_STEPS.map(|step| {
        let queue = format!("q{step}");
        // Register the group first, so that the paused request needs only one commit.
        assert!(consume(&mut pair.client(), &queue).is_empty());
        push(&mut pair.client(), &queue, &["a", "b"]);
        let committed = case(&mut pair, &queue, step);
        assert!(consume(&mut pair.client(), &queue).is_empty(), "redelivery at step {step}");
        committed
    }));
    assert!(committed.contains(&true) && committed.contains(&false), "{committed:?}");
}

#[test]
#[ignore = "slow"]
fn only_one_pop_gets_the_lease() {
    at_each_step(|pair, queue, step| {
        let (old, new) = pair.take_over_during(
            step,
            PgProxy::resume,
            |client| try_pop(client, queue, WORKERS),
            |client| pop(client, queue, WORKERS),
        );
        pair.discard_cache();
        let committed = new.is_empty();
        let leased = match (outcome(&old, |_| true), committed) {
            (Some(true), true) => messages(&old),
            (Some(false) | None, false) => new,
            // The lease was stored, but no client knows its id.
            (None, true) => return true,
            outcomes => panic!("step {step}: {outcomes:?}"),
        };
        assert_eq!(ids(&leased), ["a", "b"]);
        assert_eq!(ack(&mut pair.client(), &leased, "completed"), Some(true));
        committed
    });
}

#[test]
#[ignore = "slow"]
fn either_ack_or_nack_takes_effect() {
    at_each_step(|pair, queue, step| {
        let leased = pop(&mut pair.client(), queue, WORKERS);
        let extend = format!("/api/v1/lease/{}/extend", leased[0]["leaseId"].as_str().unwrap());
        let (acked, nacked) = pair.take_over_during(
            step,
            PgProxy::resume,
            |client| ack(client, &leased, "completed"),
            |client| {
                client.post(&extend, &json!({"seconds": 400})).expect(200);
                assert!(pop(client, queue, WORKERS).is_empty());
                ack(client, &leased[1..], "failed").unwrap()
            },
        );
        pair.discard_cache();
        assert_ne!(acked, Some(nacked), "step {step}");
        if nacked {
            assert_eq!(consume(&mut pair.client(), queue), ["a", "b"]);
        }
        !nacked
    });
}

/// Atomically acks `leased` and pushes the message `id` to the queue `outbox`.
fn transaction(client: &mut Client, leased: &[Value], id: &str) -> Option<bool> {
    let mut operations =
        Vec::from_iter(leased.iter().map(|message| ack_item(message, "completed")));
    operations.iter_mut().for_each(|operation| operation["type"] = json!("ack"));
    operations.push(json!({"type": "push", "items": [item("outbox", id)]}));
    let body = json!({"operations": operations, "requiredLeases": [leased[0]["leaseId"]]});
    outcome(&client.post("/api/v1/transaction", &body), |result| result["success"] == true)
}

#[test]
#[ignore = "slow"]
fn transaction_is_atomic_against_a_duplicate_push() {
    at_each_step(|pair, queue, step| {
        let leased = pop(&mut pair.client(), queue, WORKERS);
        let (committed, status) = pair.take_over_during(
            step,
            PgProxy::resume,
            |client| transaction(client, &leased, queue),
            |client| push(client, "outbox", &[queue])[0]["status"].take(),
        );
        pair.discard_cache();
        // The lease is still valid only if the transaction rolled back.
        let pushed = ack(&mut pair.client(), &leased, "completed").unwrap();
        assert_ne!(committed, Some(pushed), "step {step}");
        // The new leader spools until the old one has announced its spool.
        let expected = if pushed { "queued" } else { "duplicate" };
        assert!(status == expected || status == "buffered", "step {step}: {status}");
        assert_eq!(consume(&mut pair.client(), "outbox"), [queue]);
        !pushed
    });
}

#[test]
#[ignore = "slow"]
fn transaction_is_atomic_against_a_nack() {
    at_each_step(|pair, queue, step| {
        let leased = pop(&mut pair.client(), queue, WORKERS);
        let (committed, nacked) = pair.take_over_during(
            step,
            PgProxy::resume,
            |client| transaction(client, &leased, queue),
            |client| ack(client, &leased, "failed").unwrap(),
        );
        pair.discard_cache();
        assert_ne!(committed, Some(nacked), "step {step}");
        let outbox = consume(&mut pair.client(), "outbox");
        if nacked {
            assert!(outbox.is_empty());
            assert_eq!(consume(&mut pair.client(), queue), ["a", "b"]);
        } else {
            assert_eq!(outbox, [queue]);
        }
        !nacked
    });
}

//! Message expiry, overflow and the delivery limit. The clock starts on a 100 ms boundary.

use std::collections::BTreeSet;

use super::endings::skip;
use super::*;
use crate::storage::Store;

/// Parses paths as [`item`] does, each with an optional TTL: `a:300 b`.
fn push_with_ttls(paths: &str) -> Command {
    let items = paths.split(' ').map(|text| {
        let (path, ttl_ms) = text.split_once(':').unwrap_or((text, ""));
        PushItem { ttl_ms: ttl_ms.parse().ok(), ..item(path) }
    });
    Command::Push(items.collect())
}

fn nack(engine: &mut Harness, message: &Message, status: AckStatus) {
    let ack = Ack { status, ..message.ack() };
    assert_eq!(engine.ack(ack).error, None);
}

/// Interprets one instruction of a scenario. `leased` has the messages of the last pop.
fn run_instruction(
    engine: &mut Harness,
    leased: &mut Vec<Message>,
    parked: &mut u64,
    instruction: &str,
) {
    let (action, expected) = instruction.split_once(" =").unwrap_or((instruction, ""));
    let expected = Vec::from_iter(expected.split_whitespace());
    let (verb, argument) = action.split_once(' ').unwrap_or((action, ""));
    let number = || argument.parse::<u64>().unwrap();
    let short_lease = |group| Pop { lease_s: Some(1), ..of_group(group) };
    match verb {
        "ttl" => engine.configure(|options| {
            options.message_ttl_ms = argument.parse().map_or(OptionChange::Reset, Set)
        }),
        "delay" => engine.configure(|options| options.delay_s = Set(number() as u32)),
        "retries" => engine.configure(|options| options.retry_limit = Set(number() as u32)),
        "deliveries" => engine.configure(|options| options.max_deliveries = Set(number() as u32)),
        "keep" | "limit" => engine.configure(|options| {
            options.max_size = Set(number());
            options.drop_oldest = Set(verb == "keep");
        }),
        "forward" => {
            engine.configure(|options| options.on_expired = Set(OnExpired::Forward("r".into())))
        }
        "drop" => engine.configure(|options| options.on_expired = Set(OnExpired::Drop)),
        "push" => assert_eq!(engine.call(push_with_ttls(argument)).is_err(), expected == ["full"]),
        // The first number is the time in the spool, in milliseconds.
        "replay" => {
            let (age_ms, paths) = argument.split_once(' ').unwrap();
            let Command::Push(items) = push_with_ttls(paths) else { unreachable!() };
            let Command::ReplaySpool(mut replay) = spool_replay(&items) else { unreachable!() };
            let accepted_us = engine.now_us - age_ms.parse::<i64>().unwrap() * 1_000;
            replay.entries.iter_mut().for_each(|entry| entry.record.created_us = accepted_us);
            engine.call(Command::ReplaySpool(replay)).unwrap();
        }
        "wait" => engine.advance(number() as i64),
        // The next instruction runs before any check.
        "jump" => engine.now_us += number() as i64 * 1_000,
        "noscan" => engine.tickers.clear(),
        "restart" => engine.restart(),
        "park" => *parked = engine.park(short_lease("g")),
        "pop" | "woken" => {
            *leased = match verb {
                "pop" => {
                    engine.pop(Pop { batch: argument.parse().unwrap_or(100), ..short_lease("g") })
                }
                _ => engine.received(*parked),
            };
            assert_eq!(*leased, expected);
        }
        // Registers the group without reading.
        "join" => assert_eq!(engine.pop(pop("q/none")), NOTHING),
        "pending" => {
            let id = *engine.store.queues.keys().next().unwrap();
            assert_eq!(engine.store.count_backlog(id).unwrap(), number() as i64);
        }
        "other" => assert_eq!(engine.pop(auto_ack(short_lease("h"))), expected),
        "target" => assert_eq!(engine.pop(auto_ack(pop("r"))), expected),
        "ack" => assert_eq!(engine.ack(leased.last().unwrap().ack()).error, None),
        "fail" => nack(engine, &leased[0], AckStatus::Failed),
        "reject" => nack(engine, &leased[0], AckStatus::DeadLetter),
        "complete" => assert_eq!(engine.ack(leased.remove(0).ack()).error, None),
        // `skip` ends the lease, and `pass` leaves the rest of it.
        "skip" | "pass" => {
            let message = leased.remove(0);
            let lease_id = message.lease_id.filter(|_| verb == "skip");
            engine.unblock("g", &message, lease_id, skip());
        }
        "dlq" => {
            let rows = engine.store.dead_letters.values().map(|row| {
                format!("{}@{}:{}", row.transaction_id, row.group, row.reason.name())
                    .replace("@__QUEUE_MODE__", "")
                    .replace(":expired", "")
            });
            assert_eq!(Vec::from_iter(rows), expected);
        }
        _ => panic!("unknown instruction"),
    }
}

/// Instructions are separated by commas, and `=` introduces the expected result.
fn run(scenarios: &[&str]) {
    for scenario in scenarios {
        warm_and_cold(|engine| {
            let mut leased = Vec::new();
            let mut parked = 0;
            engine.start_tickers();
            for instruction in scenario.split(", ") {
                eprintln!("{scenario}: {instruction}");
                run_instruction(engine, &mut leased, &mut parked, instruction);
            }
        });
    }
}

#[test]
fn deadlines() {
    run(&[
        "wait 49, push a:250, wait 150, pop = a",
        "wait 49, push a:250, jump 151, pop =, dlq = a@g",
        "ttl 60000, push a:300 b, wait 300, dlq = a, pop = b",
        "ttl 300, push a:60000, wait 300, dlq = a, push b, wait 300, dlq = a b",
        "push a:4294967296 b, wait 4294967100, pop = a b",
        "delay 1, push a:500, wait 1499, dlq =, pop = a",
        "delay 1, ttl 500, push a, wait 1500, dlq = a",
        "ttl 2000, push a b:500, wait 400, restart, wait 80, dlq = b, restart, wait 1480, dlq = b a",
    ]);
}

#[test]
fn spooled_message_keeps_its_deadline_behind_a_newer_one() {
    run(&[
        "push a, replay 400 b:1000, restart, wait 480, dlq =, wait 100, dlq = b",
        "ttl 1000, push a, replay 400 b c:500, wait 100, dlq = c, wait 500, dlq = c b, pop = a",
        "push a, pop = a, ack, park, replay 400 b:300 c, woken = c, dlq = b@g",
        "ttl 300, push a, pop = a, ack, park, replay 400 b, push c, woken = c, dlq = b@g",
        "delay 1, push a, replay 400 b:300 c:500, restart, wait 980, pop = a c, dlq = b",
    ]);
}

#[test]
fn messages_expire_anywhere_in_a_partition() {
    run(&[
        "push a b:300 c:600 d, wait 300, dlq = b, wait 300, dlq = b c, pop 2 = a d",
        "push a:300 b:300 c d:300 e f g, jump 300, pop 3 = c e f, ack, pop = g, dlq = a@g b@g d@g",
        "push a b:600, pop 1 = a, ack, wait 600, dlq = b@g",
        "push a b:300, wait 300, pop = a, ack, push c, pop = c, dlq = b",
    ]);
}

#[test]
fn changes_are_retroactive() {
    run(&[
        "push a x/b, wait 250, ttl 200, wait 100, dlq = a b",
        "ttl 600, push a, ttl 60000, wait 600, dlq =, wait 59400, dlq = a",
        "ttl 600, push a, ttl off, wait 600, pop = a",
        "ttl 200, push a, wait 200, ttl off, restart, pop =",
    ]);
}

#[test]
fn expired_messages_stay_expired_under_later_options() {
    run(&[
        "ttl 0, push a, jump 20, ttl off, restart, wait 100, dlq = a, push b, pop = b",
        "noscan, ttl 300, push a, jump 100, push b, jump 200, ttl 60000, ttl off, pop = b, dlq = a@g",
        "noscan, ttl 300, push a, jump 300, delay 1, jump 700, pop =, dlq = a@g",
        "push a b:200 c, wait 300, other = a c, delay 2, wait 1700, pop = a c, dlq = b",
    ]);
}

#[test]
fn new_group_gets_dead_letters_only_for_later_deadlines() {
    run(&[
        "ttl 300, push x/a y/b, other = a b, wait 400, join, wait 100, pending 0, dlq =",
        "push x/a:300 y/b:300 y/c, other = a b c, wait 400, restart, join, wait 100, pending 1, dlq =",
        "ttl 400, push a, wait 200, push b, other = a b, wait 250, join, wait 300, dlq = b@g",
        "push a:100 b:600, other = a b, wait 200, join, wait 100, pending 1, wait 300, dlq = b@g",
        "other =, push a b:150, wait 100, other = a, join, wait 100, pending 1, dlq = b@h",
        "ttl 9000, push a, other = a, ttl 8000, wait 500, join, ttl 100, wait 100, dlq = a@g",
    ]);
}

#[test]
fn duplicate_has_the_deadline_of_the_original() {
    warm_and_cold(|engine| {
        for paths in ["a:300 a:900", "a a:900"] {
            let Ok(Reply::Pushed(outcomes)) = engine.call(push_with_ttls(paths)) else {
                panic!("the push was rejected")
            };
            let deadline_us = Some(engine.now_us + 300_000);
            assert!(outcomes.iter().all(|one| one.expires_us == deadline_us));
        }
    });
}

#[test]
fn zero_ttl_needs_a_waiting_pop() {
    run(&[
        "push a:0 b, pop = b, dlq = a@g",
        "push a:0, wait 100, dlq = a",
        "other =, park, push a:0, woken = a, wait 100, ack, wait 2000, dlq = a@h",
        "wait 30, park, push a:40, woken = a, fail, pop =, dlq = a@g",
        "ttl 0, park, push a, woken = a, wait 500, dlq =, wait 500, dlq = a@g",
    ]);
}

#[test]
fn lease_defers_expiry_for_its_group() {
    run(&[
        "push a:300, pop = a, wait 300, ack, wait 2000, dlq =",
        "retries 0, push a:300, pop = a, wait 300, fail, wait 100, dlq = a@g, pop =",
        "push a:300, pop = a, wait 300, reject, wait 2000, dlq = a@g:rejected",
        "push a:600, pop = a, fail, pop = a",
        "push a:300 b c:300, pop = a b c, wait 300, restart, jump 700, pop = b, dlq = a@g c@g",
        "other =, ttl 300, push a, pop = a, wait 300, dlq = a@h, other =, wait 700, dlq = a@h a@g",
    ]);
}

#[test]
fn skip_ends_a_message_that_expired_under_its_lease() {
    run(&[
        "push a:300 b c, pop = a b c, wait 400, skip, dlq = a@g, pop = b c",
        "push a:300 b c, pop = a b c, wait 400, restart, pass, dlq = a@g, ack, pop =",
        "push a b:300 c, pop = a b c, complete, wait 400, skip, dlq = b@g, pop = c",
        "ttl 300, push a b c, pop = a b c, wait 400, skip, wait 100, dlq = a@g b@g c@g",
        "keep 3, push a b c, pop = a b c, push d, wait 100, skip, dlq = a@g, pop = b c d",
        "push a b:100 c, wait 200, pop = a c, complete, skip, dlq = b c@g:rejected",
        "forward, push a:300 b, pop = a b, wait 400, skip, target = a, dlq =, pop = b",
        "forward, other =, push a:300 b, pop = a b, wait 400, target = a, skip, target =, dlq =",
    ]);
}

#[test]
fn each_group_that_is_behind_gets_one_dead_letter() {
    run(&[
        "pop =, push a:300, other = a, wait 300, dlq = a@g",
        "push a:300, wait 300, pop =, other =, dlq = a",
        "push a:500, other = a, push b:0, wait 200, pop = a, wait 1100, pop =, dlq = b@h a@g",
        "push a, other = a, ttl 300, push b:9000, wait 300, ttl off, push c:0, wait 200, pop =",
        "push a:300 b, other = a b, wait 300, pop = b, dlq =",
        "ttl 300, push a, other = a, wait 300, pop =, dlq =",
        "drop, pop =, push a:300, wait 300, pop =, dlq =",
    ]);
}

#[test]
fn republishing_makes_one_new_message() {
    run(&[
        "forward, pop =, other =, push a:200, wait 200, wait 900, target = a, push b:200, wait 200, target = b, dlq =",
        "forward, other =, push a:200, pop = a, wait 200, wait 2000, target = a",
        "forward, push a:200, pop = a, wait 200, target =, wait 800, target = a",
    ]);
}

#[test]
fn republishing_stops_at_a_cycle_or_a_full_queue() {
    for (queues, is_cycle) in [(2, true), (200, true), (2, false)] {
        let mut engine = Harness::new(AMPLE_BYTES);
        engine.start_tickers();
        for number in 0..queues {
            let changes = OptionChanges {
                message_ttl_ms: Set(if is_cycle || number == 0 { 100 } else { 1 << 30 }),
                on_expired: Set(OnExpired::Forward(((number + 1) % queues).to_string().into())),
                max_size: Set(1),
                ..OptionChanges::default()
            };
            engine.start(Command::Configure(Box::new(Configure {
                queue: number.to_string().into(),
                replace: false,
                must_exist: false,
                warnings: Vec::new(),
                changes,
            })));
        }
        engine.push(if is_cycle { "0/p/a" } else { "0/p/a 1/p/b" });
        (0..queues + 2).for_each(|_| engine.advance(100));
        let stopped_at = engine
            .store
            .dead_letters
            .values()
            .map(|row| engine.store.queues[&row.queue_id].name.parse());
        assert!(stopped_at.eq([Ok(if is_cycle { queues - 1 } else { 0 })]));
        assert_eq!(engine.store.checks.len(), usize::from(!is_cycle));
    }
}

#[test]
fn size_limits() {
    run(&[
        "limit 2, push a:300 b:300, push c = full, jump 300, push c d",
        "limit 2, push a b:300, wait 300, restart, push c, push d = full",
        "keep 2, push a b, push c, pop = b c, push d e f = full",
        "keep 2, push y/a, wait 1, push x/b, wait 1, push y/c, wait 100, push z/d, wait 100, dlq = a b",
        "keep 2, push a b, other = a b, push c, other = c, pop = b c, dlq = a@g",
        "push a b c, keep 1, wait 100, dlq = a b",
        "keep 2, push a b, push c:0, wait 60, push d:0, wait 60, push e:0, wait 400, pop = a b",
        "keep 2, push a b, push c:0 d, wait 400, pop = b d",
        "keep 1, push a, pop = a, push b, wait 100, ack, pop = b, dlq =",
    ]);
}

#[test]
fn full_queue_expires_messages_ahead_of_the_expiry_scan() {
    run(&[
        "noscan, limit 2, push a:300 b:600, push y/c = full, jump 300, push y/c, push y/d = full, jump 300, push y/d",
        "noscan, limit 2, push a b:300, jump 300, push c, pop = a c",
        "noscan, limit 2, push x/a y/b, jump 300, ttl 300, push c d",
        "noscan, limit 1, ttl 300, push a, other = a, push x/b, push c = full, other = b, push c, jump 300, push x/d",
        "noscan, keep 2, push a b:300, jump 300, push c, dlq = b, pop = a c",
    ]);
}

#[test]
fn full_queue_reads_its_checks_only_when_one_is_due() {
    let mut engine = Harness::new(AMPLE_BYTES);
    engine.configure(|options| options.max_size = Set(1));
    engine.call(push_with_ttls("a:60000")).unwrap();
    engine.call(push("b")).unwrap_err();
    let reads = engine.store.reads;
    for _ in 0..100 {
        engine.advance(100);
        engine.call(push("b")).unwrap_err();
    }
    assert_eq!(engine.store.reads, reads);
    engine.advance(50_000);
    engine
        .call(Command::Transaction(Transaction {
            operations: vec![TransactionOp::Push(item("b"))],
            ..Transaction::default()
        }))
        .unwrap();
}

#[test]
fn delivery_limit_spares_the_rest_of_a_batch() {
    run(&[
        "deliveries 2, push a b c, pop = a b c, wait 1000, pop = a, ack, pop = b, restart, wait 1000, \
         pop = c, ack, push d e, pop = d e, dlq = b@g:delivery_limit",
        "deliveries 1, push a x/b, pop = a b, wait 1000, pop = a, ack, pop = b, wait 1000, pop =, dlq = b@g:delivery_limit",
        "deliveries 1, push a, pop = a, wait 1000, pop =, dlq = a@g:delivery_limit",
        "deliveries 1, push a:300, pop = a, jump 1000, pop =, dlq = a@g",
    ]);
}

#[test]
fn failure_of_one_message_costs_the_rest_of_its_batch_no_delivery() {
    run(&[
        "deliveries 2, push a b c, pop = a b c, fail, pop = a, ack, pop = b c, fail, pop = b, ack, pop = c",
        "deliveries 2, push a b c, pop = a b c, fail, restart, pop = a, fail, wait 1000, pop = b c, \
         dlq = a@g:delivery_limit",
    ]);
}

#[test]
#[ignore = "slow"]
fn million_messages_cost_nothing_until_due_and_then_expire_in_steps() {
    let mut engine = Harness::new(AMPLE_BYTES);
    engine.configure(|options| {
        options.message_ttl_ms = Set(60_000);
        options.on_expired = Set(OnExpired::Drop);
        options.dedup_window_s = Set(0);
    });
    for batch in 0..200 {
        let item = PushItem { ttl_ms: (batch % 2 == 0).then_some(50_000), ..item("a") };
        engine.call(Command::Push(vec![item; 5_000])).unwrap();
    }
    engine.restart();
    engine.start_tickers();
    let cost = |engine: &Harness| (engine.work, engine.commits, engine.store.reads);
    let before = cost(&engine);
    (0..400).for_each(|_| engine.advance(100));
    assert_eq!((cost(&engine), engine.store.bytes_read), (before, 0));
    engine.now_us += 20_000_000;
    while engine.run_once() {}
    assert_eq!(engine.store.queues.values().next().unwrap().expired.dropped, 1_000_000);
    assert!(engine.batch_work_max < 2_048 && engine.store.checks.is_empty());
}

/// Stores `count` messages that are due, and `live` after them.
fn fill_expired(engine: &mut Harness, count: usize, partitions: usize, live: &str) {
    engine.configure(|options| options.message_ttl_ms = Set(60_000));
    engine.fill(count, |number| format!("{}/{number}", number % partitions));
    engine.advance(60_000);
    engine.push(live);
}

#[test]
#[ignore = "slow"]
fn pop_leaves_a_long_expired_backlog_to_the_expiry_scan() {
    for partitions in [1, 2_000] {
        warm_and_cold(|engine| {
            let live = format!("{}/behind", partitions - 1);
            fill_expired(engine, 6_000, partitions, &live);
            assert_eq!(engine.pop(pop("q")), NOTHING);
            let waiting = engine.park(pop("q"));
            assert!(engine.store.dead_letters.len() <= 1_024);
            engine.start_tickers();
            engine.advance(100);
            assert_eq!(engine.received(waiting), ["behind"]);
            assert_eq!(engine.store.dead_letters.len(), 6_000);
        });
    }
}

#[test]
fn pop_delivers_the_messages_before_and_beside_a_long_expired_backlog() {
    warm_and_cold(|engine| {
        engine.push("a");
        let items = (0..3_000).map(|number| format!("{number}:100"));
        engine.start(push_with_ttls(&Vec::from_iter(items).join(" ")));
        engine.advance(100);
        engine.push("x/b");
        assert_eq!(engine.pop(pop("q")), ["a", "b"]);
        assert!(engine.store.dead_letters.len() <= 512);
    });
}

#[test]
fn expiry_scan_leaves_most_of_the_time_to_clients() {
    let mut engine = Harness::new(AMPLE_BYTES);
    fill_expired(&mut engine, 20_000, 1, "live");
    engine.commit_us = |writes| 1_000 + 25 * writes.dead_letters.len() as i64;
    engine.tickers = Ticker::all(&engine.settings).into();
    let start_us = engine.now_us;
    let mut served = 0;
    while engine.now_us < start_us + 1_000_000 {
        let request = engine.submit(push(&format!("other/p/{served}")));
        while !engine.is_done(request) {
            engine.run_once();
        }
        served += 1;
    }
    let expired = engine.store.dead_letters.len();
    assert!(served > 700 && expired > 5_000, "{served}, {expired}");
    // Without clients the expiry scan does not pause.
    engine.advance(5);
    assert_eq!(engine.store.dead_letters.len(), 20_000);
}

fn push_large(engine: &mut Harness, path: &str, ttl_ms: Option<u64>) {
    let item =
        PushItem { ttl_ms, payload: format!("\"{}\"", "x".repeat(3 << 20)).into(), ..item(path) };
    engine.call(Command::Push(vec![item])).unwrap();
}

/// Two of the large messages fill a batch.
fn limit_dead_letters_per_commit(engine: &mut Harness) {
    engine.commit_hook = |writes| {
        assert!(writes.dead_letters.len() <= 2);
        Ok(())
    };
}

#[test]
fn dead_letters_of_many_groups_are_spread_over_commits() {
    for is_overflow in [false, true] {
        warm_and_cold(|engine| {
            limit_dead_letters_per_commit(engine);
            engine.configure(|options| {
                options.max_size = Set(2);
                options.drop_oldest = Set(true);
            });
            (0..7).for_each(|number| _ = engine.pop(of_group(number)));
            for path in ["a", "b"] {
                push_large(engine, path, (!is_overflow).then_some(100));
            }
            engine.advance(100);
            engine.push("c d");
            // The last group must not pass the messages before its dead letters are written.
            let waiting =
                engine.start(Command::Pop(Pop { wait_ms: Some(60_000), ..auto_ack(of_group(6)) }));
            engine.start_tickers();
            engine.advance(100);
            assert_eq!(engine.received(waiting), ["c", "d"]);
            let rows = engine.store.dead_letters.values();
            let distinct = BTreeSet::from_iter(rows.map(|row| (row.offset, &row.group)));
            assert_eq!((distinct.len(), engine.store.dead_letters.len()), (14, 14));
        });
    }
}

#[test]
fn delivery_limit_spreads_dead_letters_over_commits() {
    let mut engine = Harness::new(AMPLE_BYTES);
    limit_dead_letters_per_commit(&mut engine);
    engine.configure(|options| options.max_deliveries = Set(1));
    for number in 0..5 {
        push_large(&mut engine, &format!("{number}/a"), None);
        engine.pop(pop("q"));
        engine.push(&format!("{number}/b"));
    }
    engine.advance(LEASE_MS);
    assert_eq!(engine.pop(pop("q")).len(), 5);
    assert_eq!(engine.store.dead_letters.len(), 5);
}

#[test]
fn acks_that_dead_letter_too_much_are_rejected() {
    let mut engine = Harness::new(AMPLE_BYTES);
    push_large(&mut engine, "a", None);
    let acks = (0..50).map(|number| Ack {
        status: AckStatus::DeadLetter,
        group: number.to_string().into(),
        ..engine.pop(of_group(number))[0].ack()
    });
    let acks = Vec::from_iter(acks);
    let error = engine.call(Command::Ack(acks.clone())).unwrap_err();
    assert_eq!(error, RequestError::DeadLettersTooLarge);
    engine.call(Command::Ack(acks[..2].to_vec())).unwrap();
    assert_eq!(engine.store.dead_letters.len(), 2);
}

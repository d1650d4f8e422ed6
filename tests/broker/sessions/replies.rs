//! Reply addresses.

use super::*;
use crate::support::queue::numbers;

#[test]
fn replies_arrive_from_sessions_and_pushes() {
    each_setup(|broker| {
        let mut caller = broker.session();
        let address = broker.queue_named(&caller.reply_to);
        assert!(address.name.starts_with("_reply."));
        for _ in 0..broker.cores().count() {
            let result = broker.session().expect(201, push(&address.name, 0));
            assert_eq!(
                (&result["pushed"], result["discarded"].as_u64().unwrap_or(0)),
                (&json!(1), 0)
            );
            address.push(&numbers(1..3));
            address.push_to("ignored", &numbers(3..4));
            assert_eq!([(); 4].map(|()| caller.reply()), numbers(0..4)[..]);
        }
        caller.assert_idle();
    });
}

#[test]
fn address_is_not_a_queue() {
    each_setup(|broker| {
        let mut caller = broker.session();
        let address = broker.queue_named(&caller.reply_to);
        address.push(&numbers(0..1));
        for response in [
            address.get(&address.pop_target("group=late")),
            address.try_configure(json!({})),
            address.try_depth(""),
        ] {
            assert!(matches!(response.status, 400 | 404), "{}", response.text());
        }
        broker.session().expect(400, json!({"op": "subscribe", "queue": address.name}));
        address.try_delete();
        let listing = address.get("/api/v1/ephemeral/queues?prefix=_reply").expect(200);
        assert_eq!(listing["queues"], json!([]));
        address.push(&numbers(1..2));
        assert_eq!([caller.reply(), caller.reply()], [0, 1]);
    });
}

#[test]
fn pushes_to_ended_or_guessed_addresses_are_discarded() {
    each_setup(|broker| {
        let ended = broker.session();
        let address = broker.queue_named(&ended.reply_to);
        ended.close();
        wait_until_ended(&address);
        assert_eq!(address.try_push(None, &numbers(0..3)).expect(201)["discarded"], 3);

        let mut session = broker.session();
        let valid = session.reply_to.clone();
        let altered = (valid.len() - 32..valid.len()).map(|at| {
            let digit = if valid[at..].starts_with('f') { '0' } else { 'f' };
            format!("{}{digit}{}", &valid[..at], &valid[at + 1..])
        });
        let malformed =
            ["_reply.".into(), format!("{valid}0"), format!("{}é", &valid[..valid.len() - 2])];
        for name in altered.chain(malformed).chain([address.name.clone()]) {
            assert_eq!(session.expect(201, push(&name, 1))["discarded"], 1, "{name}");
        }
        session.assert_idle();
        assert_eq!(address.row(), None);
    });
}

#[test]
fn unread_replies_are_limited_to_64_mib() {
    let broker = BrokerBuilder::any().start();
    let mut caller = broker.session();
    let mut responder = broker.session();
    let reply = large_push(1, &caller.reply_to, 2 * MIB);
    let mut accepted = 0;
    let rejection = loop {
        caller.send_raw(&raw_frame(0x8a, ""));
        responder.send_raw(&reply);
        let result = responder.next("result");
        if result["status"] != 201 || accepted > 50 {
            break result;
        }
        accepted += 1;
    };
    assert_eq!(json!([rejection["status"], rejection["code"]]), json!([429, "overloaded"]));
    // The socket buffers take some more.
    assert!((31..45).contains(&accepted), "{accepted}");
    assert!((0..accepted).all(|_| caller.reply().as_str().unwrap().len() == 2 * MIB));
    responder.expect(201, push(&caller.reply_to, 1));
    assert_eq!(caller.reply(), 1);
    wait_until_released(&broker);
}

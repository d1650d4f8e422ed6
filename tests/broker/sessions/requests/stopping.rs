//! The requests of a session while its broker stops.

use super::*;

#[test]
fn waiting_pop_ends_and_requests_are_still_answered() {
    each_driver(|builder| {
        let broker = builder.start();
        let (mut session, queue) = (broker.session(), broker.queue("stopping"));
        let waiting = park(&mut session, &queue, "");
        broker.send_sigterm();
        session.next("reconnect");
        assert_eq!(Message::all(&session.response(waiting)), []);
        session.fetch(push(&queue, 1)).expect(201);
        session.close();
        assert!(broker.wait_for_exit().success());
    });
}

#[test]
fn session_that_stays_gets_a_response_to_its_forwarded_pops() {
    through_a_second_broker(|broker, remote| {
        let (mut session, queue) = (broker.session(), remote());
        let ephemeral = park(&mut session, &queue, "");
        let durable = session.call(Frame::get(&format!("/api/v1/pop/queue/q?{UNTIL_WOKEN}")));
        session.ping();
        broker.send_sigterm();
        assert_eq!(Message::all(&session.response(ephemeral)), []);
        assert_ne!(session.response(durable).status, 500);
        assert_eq!(session.end(), End::Closed(1001));
        drop(session);
        assert!(broker.wait_for_exit().success());
    });
}

//! An implicit queue with a partition for each request, whose callers give up before their replies.

use queen_types::QUEUE_MODE_GROUP;

use super::broker::{Broker, IDLE_MS, brokers, pop, small};

/// 20 such replies fill the queue.
const REPLY_MESSAGES: usize = 500;

fn poll(broker: &mut Broker, request: usize) -> usize {
    broker.take(pop("q", Some(&request.to_string()), QUEUE_MODE_GROUP)).len()
}

fn reply(broker: &mut Broker, request: usize) {
    broker.push("q", &request.to_string(), small(REPLY_MESSAGES)).unwrap();
}

#[test]
fn late_replies_make_room_for_later_requests() {
    // The later a reply, the less is left of its caller: the partition, or nothing.
    let delays: [fn(&mut Broker); 3] =
        [|_| (), Broker::run_short_of_overhead, |it| it.sleep(IDLE_MS + 1_000)];
    for delay in delays {
        for mut broker in brokers() {
            for round in (0..100).step_by(20) {
                (round..round + 20).for_each(|request| assert_eq!(poll(&mut broker, request), 0));
                delay(&mut broker);
                poll(&mut broker, 1_000 + round);
                (round..round + 20).for_each(|request| reply(&mut broker, request));
                assert_eq!(broker.length("q"), Some(20 * REPLY_MESSAGES as u64));
                broker.keep_reading(IDLE_MS + 1_000);
            }
            broker.check();
        }
    }
}

//! Hot-path operations as closures, which are set up once and then repeated for timing or
//! instruction counting.

use std::hint::black_box;

use queen_channel::{MeshEndpoint, mesh};
use queen_ephemeral::types::{Command, Policy, Push, Pushed, QueueOptions, Reply};
use queen_http::{FieldSlots, HeadScan, ParsedHead, parse_head};
use queen_server::core::frame::{Frame, ReplyFrame, ShardRequest};
use queen_types::limits;
use queen_types::{PartitionName, QueueName, RequestId, TenantId};

use crate::harness::{DECLARED, Harness, Target, id_of};
use crate::heads::HEADS;
use crate::many_cores::{ManyCores, SHARD_COUNTS};

/// One iteration of an operation.
pub(crate) type Work = Box<dyn FnMut()>;

/// A named operation and its setup function.
pub(crate) struct Operation {
    pub(crate) name: String,
    pub(crate) prepare: Box<dyn Fn() -> Work>,
}

/// Partition count of the sparse-queue operations, in which only one partition has a message.
const PARTITIONS: usize = 10_000;

/// Queue count of the many-inboxes operation.
const INBOXES: usize = 10_000;

/// All operations, in report order.
pub(crate) fn all() -> Vec<Operation> {
    let mut operations = vec![
        operation("push, dropping the oldest", push_dropping_oldest),
        operation("push, pop with autoAck", || push_pop(1)),
        operation("push, pop with autoAck, over 10,000 inboxes", || push_pop(INBOXES)),
        operation("push, pop, ack", push_pop_ack),
        operation("park a pop and wake it", park_and_wake),
        operation("push, pop of a named one of 10,000 partitions", || one_of_many_partitions(true)),
        operation("push, pop without partition over 10,000", || one_of_many_partitions(false)),
        operation("request and reply between cores", channel_round_trip),
    ];
    for shards in SHARD_COUNTS {
        operations.push(operation(
            &format!("push and pop round trip, shards: {shards}"),
            move || {
                let mut cores = ManyCores::new(shards);
                Box::new(move || cores.round_trip())
            },
        ));
    }
    for (request_id, head) in HEADS {
        let ours = move || parse_queen(head);
        operations.push(operation(&format!("head of {request_id}"), ours));
        let theirs = move || parse_httparse(head);
        operations.push(operation(&format!("head of {request_id}, httparse"), theirs));
    }
    operations
}

fn operation(name: &str, prepare: impl Fn() -> Work + 'static) -> Operation {
    Operation { name: name.to_owned(), prepare: Box::new(prepare) }
}

fn push_dropping_oldest() -> Work {
    const LENGTH: u64 = 1_000;
    let mut harness = Harness::new(QueueOptions {
        max_length: Some(LENGTH),
        policy: Policy::DropOldest,
        ..QueueOptions::default()
    });
    harness.push_many(LENGTH);
    Box::new(move || harness.push_many(1))
}

fn push_pop(inboxes: usize) -> Work {
    let mut harness = Harness::new(QueueOptions::default());
    let names: Vec<String> = (0..inboxes).map(|at| format!("inbox-{at:026}")).collect();
    let mut index = 0;
    let mut work = move || {
        // A prime stride visits every queue, in a cache-unfriendly order.
        index = (index + 7_919) % names.len();
        let inbox = Target { queue: &names[index], partition: None };
        harness.push(inbox);
        black_box(harness.pop_one(inbox, true));
    };
    for _ in 0..inboxes {
        work();
    }
    Box::new(work)
}

fn push_pop_ack() -> Work {
    let mut harness = Harness::new(QueueOptions::default());
    Box::new(move || {
        harness.push_many(1);
        let sequence = harness.pop_one(DECLARED, false);
        harness.ack(&id_of(sequence));
    })
}

fn park_and_wake() -> Work {
    let mut harness = Harness::new(QueueOptions::default());
    Box::new(move || {
        let parked = harness.pop(DECLARED, true, Some(30_000));
        assert!(parked.is_none(), "the queue is empty");
        black_box(harness.push(DECLARED));
    })
}

/// Pushes to one of many partitions, then pops with or without naming the partition.
pub(crate) fn one_of_many_partitions(is_named: bool) -> Work {
    let mut harness = Harness::new(QueueOptions::default());
    let names: Vec<String> = (0..PARTITIONS).map(|at| format!("p{at}")).collect();
    for name in &names {
        harness.push(in_partition(name));
        harness.pop_one(in_partition(name), true);
    }
    let mut index = 0;
    Box::new(move || {
        index = (index + 7_919) % PARTITIONS;
        let partition = in_partition(&names[index]);
        harness.push(partition);
        let from = if is_named { partition } else { DECLARED };
        black_box(harness.pop_one(from, true));
    })
}

fn in_partition(name: &str) -> Target<'_> {
    Target { partition: Some(name), ..DECLARED }
}

pub(crate) fn endpoint_pair() -> [MeshEndpoint<Frame>; 2] {
    let endpoints = mesh(2, limits::REQUEST_CHANNEL_SLOTS, limits::REPLY_CHANNEL_SLOTS);
    endpoints.try_into().expect("two cores")
}

/// Sends a request to core 1.
pub(crate) fn send_request(endpoint: &mut MeshEndpoint<Frame>, request: u64) {
    let forwarded = ShardRequest {
        request_id: RequestId { core: 0, connection: 0, request, generation: 0 },
        tenant: TenantId::DEFAULT,
        command: Command::Push(Push {
            queue: QueueName::new("presence").expect("a valid name"),
            partition: PartitionName::DEFAULT,
            payloads: Vec::new(),
            ttls_ms: Vec::new(),
            call: None,
            is_publish: false,
        }),
    };
    let sent = endpoint.try_send(1, Frame::Request(Box::new(forwarded)));
    assert!(sent.is_ok(), "channel is full");
    assert_eq!(endpoint.take_wakeups(), 0, "unexpected wake-up");
}

/// Replies to one request. Returns `false` if none is queued.
pub(crate) fn serve_request(endpoint: &mut MeshEndpoint<Frame>) -> bool {
    let Some((from, frame)) = endpoint.receive() else {
        return false;
    };
    let Frame::Request(forwarded) = frame else {
        panic!("expected a request, got {frame:?}");
    };
    let reply = ReplyFrame {
        request_id: forwarded.request_id,
        reply: Reply::Pushed(Pushed::without_ttl(1)),
    };
    endpoint.reply(from, Frame::Reply(Box::new(reply)));
    assert_eq!(endpoint.take_wakeups(), 0, "unexpected wake-up");
    true
}

/// Receives a reply, if one is queued, and returns its request number.
pub(crate) fn receive_reply(endpoint: &mut MeshEndpoint<Frame>) -> Option<u64> {
    let (_, frame) = endpoint.receive()?;
    assert_eq!(endpoint.take_wakeups(), 0, "unexpected wake-up");
    match frame {
        Frame::Reply(reply) => Some(reply.request_id.request),
        other => panic!("expected a reply, got {other:?}"),
    }
}

fn channel_round_trip() -> Work {
    let [mut requester, mut responder] = endpoint_pair();
    let mut request = 0;
    Box::new(move || {
        request += 1;
        send_request(&mut requester, request);
        assert!(serve_request(&mut responder));
        assert_eq!(receive_reply(&mut requester), Some(request));
    })
}

pub(crate) fn parse_queen(head: &'static [u8]) -> Work {
    let mut slots = FieldSlots::new();
    Box::new(move || {
        let mut scan = HeadScan::default();
        match parse_head(black_box(head), &mut scan, &mut slots) {
            ParsedHead::Complete { length, .. } => assert_eq!(length, head.len()),
            other => panic!("{other:?}"),
        }
    })
}

pub(crate) fn parse_httparse(head: &'static [u8]) -> Work {
    let mut fields = [httparse::EMPTY_HEADER; limits::HEAD_FIELDS_MAX];
    Box::new(move || {
        let mut request = httparse::Request::new(&mut fields);
        let length = request.parse(black_box(head));
        assert_eq!(length, Ok(httparse::Status::Complete(head.len())));
    })
}

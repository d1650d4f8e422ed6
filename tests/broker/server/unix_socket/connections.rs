//! Requests, sessions and event streams on the socket, and clients that stall or leave.

use std::io::{Read, Write};
use std::os::unix::net::UnixStream;
use std::time::Duration;

use socket2::SockRef;

use super::*;
use crate::support::event_stream::{Event, EventStream};
use crate::support::queue::{metrics_sample, name_with_owners};
use crate::support::session::calls::Frame;
use crate::support::tls::Certificate;
use crate::support::{Cluster, Database, Message, Session, eventually_within};

/// Far more than a socket holds.
fn large_payload() -> Value {
    json!("x".repeat(4 << 20))
}

#[test]
fn serves_requests_sessions_and_event_streams_without_the_ports_tls() {
    let certificate = Certificate::new();
    each_driver(|builder| {
        for builder in [builder.clone(), builder.with_tls(&certificate)] {
            let (socket, broker) = start(builder);
            let queue = broker.queue("jobs");
            let mut client = socket.client();
            for payload in [json!(1), large_payload()] {
                client.post(PUSH, &push_body(&queue, payload.clone())).expect(201);
                let popped = Message::all(&client.get(&queue.pop_target("autoAck=true")));
                assert!(popped[0].payload == payload);
            }

            let mut worker = Session::connect(socket.client(), json!({}));
            worker.serve("echo", json!({}));
            let mut caller = broker.session();
            let id = caller.call(Frame::call("echo", large_payload()));
            worker.echo();
            assert!(caller.reply(id) == large_payload());

            let mut events = EventStream::open(socket.client(), "queue=news");
            worker.publish("news", 1);
            assert_eq!(events.event(), Event::Message(json!({"payload": 1, "subject": null})));
        }
    });
}

#[test]
fn connections_spread_evenly_over_24_shards() {
    const SHARDS: u16 = 24;
    in_parallel(&Setup::each_driver_with(SHARDS), |&setup| {
        let (socket, broker) = start(BrokerBuilder::new(setup));
        let mut monitor = socket.client();
        let mut counts = || {
            let text = monitor.get("/metrics/prometheus").text();
            let name = |core| format!("queen_core_connections{{core=\"{core}\"}}");
            Vec::from_iter((0..SHARDS).map(|core| metrics_sample(&text, &name(core))))
        };
        eventually("the connections from startup close", || counts().iter().sum::<f64>() == 1.0);
        let mut clients = Vec::new();
        broker
            .while_stopped(|| clients.resize_with(usize::from(3 * SHARDS) - 1, || socket.client()));
        for (number, client) in clients.iter_mut().enumerate() {
            let queue = broker.queue_named(&format!("jobs-{number}"));
            client.post(PUSH, &push_body(&queue, number)).expect(201);
        }
        assert_eq!(counts(), [3.0; SHARDS as usize]);
        broker.terminate();
    });
}

#[test]
fn request_reaches_the_queue_of_another_broker() {
    let socket = SocketPath::default();
    let start = |index, builder: BrokerBuilder| match index {
        0 => builder.on_socket(&socket).start(),
        _ => builder.start(),
    };
    let cluster = Cluster::start_on(Database::create(), start);
    let [near, owner] = &cluster.brokers;
    let queue = owner.queue_named(&name_with_owners(2, 1, 2));
    socket.client().post(PUSH, &push_body(&queue, 1)).expect(201);
    assert_eq!(queue.pop_payloads("autoAck=true"), [1]);
    assert!(near.sample("queen_ephemeral_forwarded_total") >= 1.0);

    drop(queue.park(socket.client(), ""));
    eventually("the owner cancels the pop", || queue.waiting() == 0);
}

#[test]
fn long_poll_ends_when_its_client_leaves() {
    each_driver(|builder| {
        let (socket, broker) = start(builder);
        let queue = broker.queue("jobs");
        let park = || queue.park(socket.client(), "autoAck=true&timeout=300000").into_client();
        let wait_for_cancel = || eventually("the pop is cancelled", || queue.waiting() == 0);

        drop(park());
        wait_for_cancel();

        let half_closed = park();
        half_closed.shutdown_write();
        wait_for_cancel();

        // The broker stops reading behind a request that must wait for the pop.
        let mut pipelining = park();
        let request = pipelining.request_bytes("DELETE", "/api/v1/ephemeral/queue/other", None);
        pipelining.send_raw(&request.repeat((48 << 10) / request.len()));
        drop(pipelining);
        wait_for_cancel();

        queue.push(&[json!(1)]);
        assert_eq!(queue.pop_one("").attempts, 1);
    });
}

#[test]
fn large_push_is_stored_although_its_client_closes_at_once() {
    let (socket, broker) = start(BrokerBuilder::any());
    let queue = broker.queue("unanswered");
    let body = push_body(&queue, "x".repeat(1 << 20)).to_string();
    let head = "POST /api/v1/ephemeral/push HTTP/1.1\r\nhost: localhost\r\ncontent-length";
    let request = format!("{head}: {}\r\n\r\n{body}", body.len());
    for _ in 0..10 {
        UnixStream::connect(socket.path()).unwrap().write_all(request.as_bytes()).unwrap();
        assert_eq!(queue.pop("wait=true&timeout=20000&autoAck=true").len(), 1);
    }
}

#[test]
fn urgent_byte_does_not_delay_a_response() {
    each_driver(|builder| {
        let (socket, broker) = start(builder);
        let queue = broker.queue("jobs");
        let mut pop = queue.park(socket.client(), "");
        // Fails on kernels that have no urgent data for Unix sockets.
        let _ = SockRef::from(pop.client().stream()).send_out_of_band(b"G");
        broker.wait_for_shards();
        queue.push(&[json!(1)]);
        assert_eq!(pop.message().payload, 1);
    });
}

#[test]
fn sessions_and_event_streams_end_when_their_clients_leave() {
    each_driver(|builder| {
        let (socket, broker) = start(builder);
        let mut worker = Session::connect(socket.client(), json!({}));
        worker.serve("quotes", json!({}));
        let events = EventStream::open(socket.client(), "queue=news");
        let mut caller = broker.session();
        let id = caller.call(Frame::call("quotes", 1));
        worker.next_call();
        drop((worker, events));
        assert_eq!(caller.outcome(id).name, "worker_lost");
        eventually("the subscriber is removed", || {
            let members = socket.client().get("/api/v1/ephemeral/queues/news/members");
            members.json()["members"] == json!([])
        });
    });
}

/// Returns a client that does not read its response, and the queue from which that has a message.
fn stall(socket: &SocketPath, broker: &Broker) -> (Client, Queue) {
    let queue = broker.queue("jobs");
    queue.push(&[large_payload()]);
    let mut client = socket.client();
    client.send("GET", &queue.pop_target("autoAck=true"), None);
    client.wait_for_response();
    (client, queue)
}

#[test]
fn unwritten_response_is_requeued_when_its_client_leaves() {
    each_driver(|builder| {
        let (socket, broker) = start(builder);
        let (client, queue) = stall(&socket, &broker);
        drop(client);
        assert!(queue.pop_payloads("wait=true&timeout=20000") == [large_payload()]);
    });
}

#[test]
#[ignore = "slow"]
fn client_that_stops_reading_is_disconnected() {
    each_driver(|builder| {
        let (socket, broker) = start(builder.set("QUEEN_MEMORY_BYTES", "512MiB"));
        let (client, queue) = stall(&socket, &broker);
        eventually_within(Duration::from_secs(90), "the message is requeued", || {
            !queue.pop("wait=true&timeout=1000").is_empty()
        });
        // The memory total limits the kernel's buffer to 64 KiB, and one write can exceed it by half.
        let unread_bytes = client.stream().read_to_end(&mut Vec::new()).unwrap();
        assert!(unread_bytes <= 96 << 10, "{unread_bytes}");
    });
}

#[test]
fn partial_request_times_out() {
    each_driver(|builder| {
        let (socket, _broker) = start(builder.set("QUEEN_HEAD_TIMEOUT_MS", 100));
        let mut client = socket.client();
        client.send_raw(b"GET /livez HTTP/1.1\r\n");
        assert_eq!(client.read().status, 408);
        assert!(client.is_closed());
    });
}

#[test]
fn stop_serves_queued_connections_and_closes_idle_ones() {
    each_driver(|builder| {
        let (socket, broker) = start(builder);
        let mut idle = socket.client();
        idle.get("/livez").expect(200);
        let mut queued = Vec::new();
        broker.while_stopped(|| {
            queued.resize_with(20, || socket.client());
            queued.iter_mut().for_each(|client| client.send("GET", "/livez", None));
            broker.send_sigterm();
        });
        for mut client in queued {
            client.read().expect(200);
        }
        assert!(idle.is_closed());
        assert!(broker.wait_for_exit().success());
    });
}

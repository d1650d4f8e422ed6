//! Payloads are opaque, and may have any size.

use super::*;
use crate::support::Setup;
use crate::support::tls::Certificate;

scenarios! {
    contents_are_passed_on_unread,
    payloads_of_any_size_cross_in_both_directions,
    large_payloads_cross_between_http_and_sessions,
}

/// Bytes in which a shift by any short distance shows.
fn pattern(bytes: usize) -> Vec<u8> {
    let period = Vec::from_iter(0..251);
    let mut pattern = period.repeat(bytes.div_ceil(period.len()));
    pattern.truncate(bytes);
    pattern
}

fn contents_are_passed_on_unread(service: &Service<'_>) {
    let mut worker = service.worker(1);
    let mut caller = service.caller();
    for (flags, headers, payload) in [
        (0, &b""[..], &b""[..]),
        (0, b"{}", b""),
        (JSON, b"", br#"{"b": 1.50, "b":123456789012345678901234567890}"#),
        (JSON, b"\xff", b"{\xff"),
    ] {
        let sent = service.call(0).with_headers(headers).with_bytes(payload).with_flags(flags);
        let id = caller.call(sent.clone().with_flags(WAIT));
        let call = worker.echo();
        let expected =
            Frame { id: call.id, member: WORKER, value: call.value, name: String::new(), ..sent };
        assert_eq!(call, expected);
        assert_eq!(caller.outcome(id), Frame { id, member: 0, ..call.echo() });
    }
    let id = caller.call(service.call(0));
    let error = Frame { name: "é".repeat(32_767), ..worker.next_call().answer(ERROR) };
    worker.send_data([error.clone()]);
    assert_eq!(caller.outcome(id), Frame { id, member: 0, ..error });
}

/// Sends all calls in one message, and then each in its own.
fn exchange(service: &Service<'_>, sizes: &[usize]) {
    let mut worker = service.worker(64);
    let mut caller = service.caller();
    let calls =
        Vec::from_iter(sizes.iter().map(|&bytes| service.call(0).with_bytes(pattern(bytes))));
    for calls in [&calls[..]].into_iter().chain(calls.chunks(1)) {
        let ids = caller.call_all(calls.to_vec());
        let received = next_calls(&mut worker, calls.len());
        worker.send_data(received.iter().map(Frame::echo));
        for (id, call) in ids.into_iter().zip(calls) {
            let reply = caller.outcome(id);
            assert!(reply.payload == call.payload, "{} bytes: {reply:?}", call.payload.len());
        }
    }
}

/// With a header of 24 bytes, these include the limits of WebSocket lengths and of copied bodies.
const SIZES: [usize; 12] =
    [MIB + 1, 0, 101, 102, 16_384, 16_385, 1, 65_511, 65_512, 16_000, 16_001, 300_000];

fn payloads_of_any_size_cross_in_both_directions(service: &Service<'_>) {
    exchange(service, &SIZES);
}

fn large_payloads_cross_between_http_and_sessions(service: &Service<'_>) {
    let text = "x".repeat(MIB / 2);
    let mut worker = service.worker(1);
    let mut client = service.http_call(json!({"payload": text}));
    assert!(worker.echo().json() == text);
    assert!(client.read().expect(200)["payload"] == text);

    let mut client = service.http_call(json!({"bytes": text}));
    assert_eq!(worker.echo().payload.len(), text.len() / 4 * 3);
    assert!(client.read().expect(200)["bytes"] == text);
}

#[test]
fn payloads_cross_tls_connections_and_links() {
    let certificate = Certificate::new();
    let sizes = [&SIZES[..], &[5 * MIB]].concat();
    in_parallel(&Setup::each_driver_with(2), |&setup| {
        let broker = BrokerBuilder::new(setup).with_tls(&certificate).start();
        exchange(&Service::on(&broker), &sizes);
        wait_until_released(&broker);
    });
    let cluster = Cluster::<2>::start_with(BrokerBuilder::any().with_tls(&certificate)).connected();
    exchange(&Service::at(&cluster, [1, 2, 1]), &sizes);
    cluster.brokers.iter().for_each(wait_until_released);
}

#[test]
#[ignore = "slow"]
fn largest_message_crosses_three_brokers() {
    let cluster = Cluster::<3>::start_with(
        BrokerBuilder::any().set("QUEEN_EPHEMERAL_QUEUE_MAX_BYTES", 64 * MIB),
    )
    .connected();
    let service = Service::at(&cluster, [1, 2, 3]);
    let payload = pattern(64 * MIB - HEADER_BYTES - service.queue.name.len());
    let call = service.call(0).with_bytes(&*payload);
    let mut worker = service.worker(1);
    let mut caller = service.caller();
    let id = caller.call(call);
    worker.echo();
    let reply = caller.outcome(id);
    assert!(reply.payload == payload, "{reply:?}");
    cluster.brokers.iter().for_each(wait_until_released);
}

//! Compares the throughput of `http::parse_head` and `httparse` on SDK request heads. Our parser
//! also validates framing, keep-alive and escapes, which `httparse` leaves to its caller.

use std::hint::black_box;

use criterion::{Criterion, Throughput};
use queen_http::{FieldSlots, HeadScan, ParsedHead, parse_head};
use queen_types::limits;

use crate::heads::HEADS;

pub(crate) fn run(criterion: &mut Criterion) {
    for (name, head) in HEADS {
        let mut group = criterion.benchmark_group(format!("head_parser/{name}"));
        group.throughput(Throughput::Bytes(head.len() as u64));
        group.bench_function("queen", |bencher| {
            let mut slots = FieldSlots::new();
            bencher.iter(|| {
                let mut scan = HeadScan::default();
                match parse_head(black_box(head), &mut scan, &mut slots) {
                    ParsedHead::Complete { length, .. } => assert_eq!(length, head.len()),
                    other => panic!("{name}: {other:?}"),
                }
            });
        });
        group.bench_function("httparse", |bencher| {
            let mut fields = [httparse::EMPTY_HEADER; limits::HEAD_FIELDS_MAX];
            bencher.iter(|| {
                let mut request = httparse::Request::new(&mut fields);
                let length = request.parse(black_box(head));
                assert_eq!(length, Ok(httparse::Status::Complete(head.len())));
            });
        });
        group.finish();
    }
}

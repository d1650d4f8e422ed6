//! Cache loads and group registration.

use super::*;

#[test]
fn lookups_return_one_result_per_key() {
    let (mut fixture, ids) = Fixture::with_partitions(2);
    fixture.register("future", "g", StartPosition::New);
    fixture.save_queue(queue(50, "broken"));
    fixture
        .database
        .run(r#"UPDATE queen.durable_queue SET options = '{"lease_s": "x"}' WHERE id = 50"#);
    let foreign = QueueName { tenant: OTHER_TENANT, ..queue_name(QUEUE) };
    let loads = fixture.storage.load_queues(&[
        foreign,
        queue_name("broken"),
        queue_name("future"),
        queue_name(QUEUE),
    ]);
    let found = loads
        .unwrap()
        .into_iter()
        .map(|load| load.ok().map(|load| (load.queue.is_some(), load.groups.len())));
    assert_eq!(Vec::from_iter(found), [Some((false, 0)), None, Some((false, 1)), Some((true, 0))]);

    let named = |queue_id| PartitionLookup::Name { queue_id, name: "partition 1".into() };
    let rows = fixture.storage.load_partitions(&[
        named(ids[0]),
        named(QUEUE_ID),
        PartitionLookup::Id(QUEUE_ID),
        PartitionLookup::Id(ids[0]),
    ]);
    assert!(rows.unwrap().into_iter().map(|row| row.map(|row| row.id)).eq([
        None,
        Some(ids[1]),
        None,
        Some(ids[0])
    ]));
    assert_eq!(
        fixture.storage.find_partition_owners(&[-1, ids[0]]),
        Ok(vec![None, Some(queue_name(QUEUE))])
    );
}

#[test]
fn cursors_of_many_groups_are_read_separately() {
    let (mut fixture, ids) = Fixture::with_partitions(1);
    fixture.append(ids[0], 3);
    let mut cursors = Vec::new();
    for count in 1..=6 {
        let group_id = fixture.register(QUEUE, &count.to_string(), StartPosition::New);
        cursors.push((group_id, cursor_at(3)));
        let row = fixture.partition(ids[0]);
        assert_eq!((row.queue_id, row.omits_cursors), (QUEUE_ID, count > 4));
        assert_eq!(row.cursors.len(), if count > 4 { 0 } else { count });
    }
    let unread = fixture.register(QUEUE, "unread", StartPosition::All);
    let reads = [Some(cursors[1].0), Some(unread), None]
        .map(|group_id| CursorRead { partition_id: ids[0], group_id });
    let mut rows = fixture.storage.load_cursors(&reads).unwrap();
    rows[2].sort_by_key(|cursor| cursor.0);
    assert_eq!(rows, [vec![cursors[1]], vec![], cursors]);
}

#[test]
fn reads_distinguish_retention_from_missing_rows() {
    let (mut fixture, ids) = Fixture::with_partitions(1);
    (0..5).for_each(|_| fixture.append(ids[0], 10));
    assert_eq!(fixture.base_offsets(ids[0], 15..31), [10, 20, 30]);
    let hashes = fixture
        .storage
        .read_hashes(&[OffsetRange { partition_id: ids[0], start: 15, end: 30 }])
        .unwrap();
    assert!(hashes[0].iter().flat_map(HashRow::entries).eq((10..30).zip(10..30)));

    fixture.database.run("DELETE FROM queen.durable_segment WHERE base_offset IN (0, 30)");
    assert_eq!(fixture.partition(ids[0]).first_offset, 10);
    let loads = fixture
        .storage
        .read_segments(&[0..5, 25..50].map(|range| SegmentRead::exact(ids[0], range)))
        .unwrap();
    assert_eq!((loads[0].first_offset, loads[0].segments.len()), (10, 0));
    assert!(
        loads[1]
            .segments
            .iter()
            .map(|one| one.content == SegmentContent::Corrupt)
            .eq([false, true, false])
    );
}

#[test]
fn reads_are_bounded_in_bytes_and_serve_small_ranges_first() {
    let (mut fixture, ids) = Fixture::with_partitions(2);
    (0..2).for_each(|_| fixture.append(ids[0], 1));
    let payload =
        SegmentWriter::pack(&[Record { payload: vec![b'1'; 20 << 20].into(), ..record(0) }]);
    fixture.overwrite("durable_segment", "payload", &payload);
    fixture.append(ids[1], 2);
    let reads = [ids[0], ids[1]].map(|id| SegmentRead::exact(id, 0..2));
    let loads = fixture.storage.read_segments(&reads).unwrap();
    assert_eq!((loads[0].segments.len(), loads[1].segments.len()), (1, 1));
    assert!(loads[0].segments[0].payload == payload);
    let headers = fixture.storage.read_headers(&reads).unwrap();
    assert_eq!((headers[0].segments.len(), headers[1].segments.len()), (2, 1));
    let header = queen_durable::types::records(&headers[0].segments[0].payload).next().unwrap();
    assert_eq!(header.transaction_id, record(0).transaction_id);
    assert!(header.payload.len() < 16 << 10);
    let ahead = fixture
        .storage
        .read_segments(&reads.map(|read| SegmentRead { required_end: 0, ..read }))
        .unwrap();
    assert_eq!((ahead[0].segments.len(), ahead[1].segments.len()), (0, 1));
}

#[test]
fn groups_start_where_requested() {
    let (mut fixture, ids) = Fixture::with_partitions(2);
    (0..20).for_each(|_| fixture.append(ids[0], 5));
    fixture.database.run("DELETE FROM queen.durable_segment WHERE base_offset < 10");
    let times = [0, 10, 14, 15, 57, 99, 100, 200]
        .map(|offset| (StartPosition::At(record(offset).created_us), offset.clamp(10, 100)));
    for (start, offset) in times.into_iter().chain([(StartPosition::New, 100)]) {
        let group = fixture.register(QUEUE, &format!("{start:?}"), start);
        let reads =
            [ids[0], ids[1]].map(|partition_id| CursorRead { partition_id, group_id: Some(group) });
        let cursors = fixture.storage.load_cursors(&reads).unwrap();
        assert_eq!(cursors[0], [(group, cursor_at(offset))], "{start:?}");
        assert_eq!(cursors[1], [], "offset 0 needs no row");
    }
}

#[test]
fn backlog_is_scanned_in_pages_and_counted() {
    let (mut fixture, ids) = Fixture::with_partitions(5_000);
    fixture.commit(&WriteSet {
        segments: ids.iter().map(|&id| segment(id, 0, 2)).collect(),
        ..WriteSet::default()
    });
    assert_eq!(fixture.storage.count_backlog(QUEUE_ID), Ok(10_000));
    let group_id = fixture.register(QUEUE, "g", StartPosition::New);
    // The first and the last partition by name.
    fixture.append(ids[0], 1);
    fixture.append(ids[999], 2);
    assert_eq!(fixture.storage.count_backlog(QUEUE_ID), Ok(3));
    let (mut next, mut pages) = (Some("".into()), Vec::new());
    while let Some(after) = next {
        let page = fixture
            .storage
            .scan_backlog(&[BacklogScan { queue_id: QUEUE_ID, group_id, after }])
            .unwrap()
            .remove(0);
        pages.push(page.partition_ids);
        next = page.continue_after;
    }
    assert_eq!(pages, [vec![ids[0]], vec![], vec![ids[999]]]);
    fixture.register(QUEUE, "late", StartPosition::All);
    assert_eq!(fixture.storage.count_backlog(QUEUE_ID), Ok(10_003));
}

#[test]
fn queues_are_discovered_by_namespace_and_task() {
    let (mut fixture, _) = Fixture::with_partitions(0);
    for (name, id) in ["bx", "ay", "ax"].into_iter().zip(10..) {
        fixture.save_queue(QueueRow {
            namespace: name[..1].into(),
            task: name[1..].into(),
            ..queue(id, name)
        });
    }
    for (tenant, namespace, task, expected) in [
        (TENANT, "a", "", "ax ay"),
        (TENANT, "", "x", "ax bx"),
        (TENANT, "a", "y", "ay"),
        (OTHER_TENANT, "a", "", ""),
    ] {
        let selector = Selector::new(tenant, namespace, task, "g");
        let load = fixture.storage.load_discovery(&selector, &QueuePosition::start_of(&selector));
        let names = Vec::from_iter(load.unwrap().queues.into_iter().map(|queue| queue.name));
        assert_eq!(names.join(" "), expected);
    }
}

#[test]
fn discovery_lease_is_found_in_all_queues() {
    let (mut fixture, _) = Fixture::with_partitions(0);
    let groups = [QUEUE, "other"].map(|queue| fixture.register(queue, "g", StartPosition::All));
    for (is_multi_queue, expected) in [(false, 1), (true, 2)] {
        let id = lease_id::new_lease_id(lease_id::LeaseScope {
            group_id: groups[0],
            is_multi_queue,
            ..Default::default()
        });
        for group in groups {
            fixture.set_cursor(group, 70, CursorState { lease_id: Some(id), ..LEASED });
            fixture.set_cursor(group, 71, LEASED);
        }
        for (tenant, expected) in
            [(None, expected), (Some(TENANT), expected), (Some(OTHER_TENANT), 0)]
        {
            let found = fixture.storage.find_leases(&[LeaseLookup { lease_id: id, tenant }]);
            assert_eq!(found.unwrap()[0].len(), expected);
        }
    }
}

//! The engine's statements find rows by their whole key, whatever the tables held when the
//! statements were planned.

use super::*;

/// Makes new sessions log the plan of every statement, including those inside functions.
fn log_plans(database: &Database) {
    let name = &database.name;
    database.run(&format!(
        "ALTER DATABASE {name} SET session_preload_libraries = 'auto_explain';
         ALTER DATABASE {name} SET auto_explain.log_min_duration = 0;
         ALTER DATABASE {name} SET auto_explain.log_nested_statements = on;
         ALTER DATABASE {name} SET auto_explain.log_verbose = on"
    ));
}

/// The plans that the server has logged for a database so far.
fn plans(database: &Database) -> Vec<String> {
    let begin = format!("{}|LOG:  duration: ", database.name);
    let log = database.server.log();
    let mut plans: Vec<String> = Vec::new();
    let mut inside = false;
    for line in log.lines() {
        if line.starts_with('\t') {
            if inside && let Some(plan) = plans.last_mut() {
                plan.push_str(line);
                plan.push('\n');
            }
        } else {
            inside = line.starts_with(&begin) && line.ends_with("plan:");
            if inside {
                plans.push(String::new());
            }
        }
    }
    plans
}

/// Finds a scan or join whose cost grows with the size of a table.
fn problem(plan: &str) -> Option<String> {
    let lines: Vec<&str> = plan.lines().collect();
    for (number, line) in lines.iter().enumerate() {
        let is_scan =
            line.contains("(cost=") && line.contains("Scan") && line.contains(" on queen.");
        // The sweep reads leftovers from the start of their index.
        let is_short = ["using durable_leftover_pkey"];
        if !is_scan || is_short.iter().any(|known| line.contains(known)) {
            continue;
        }
        // The node's conditions follow it.
        let own = lines[number + 1..].iter().take_while(|line| !line.contains("(cost="));
        let says = |text: &str| own.clone().any(|line| line.contains(text));
        let is_looked_up = (line.contains("Index") && says("Index Cond:"))
            || (line.contains("Tid Scan") && says("TID Cond:"));
        // A key column in a filter was not used for the lookup.
        let keys = [
            "group_id =",
            "partition_id =",
            "base_offset =",
            "durable_queue.name =",
            "durable_partition.name =",
        ];
        let by_whole_key = own
            .clone()
            .filter(|line| line.contains("Filter:"))
            .all(|line| keys.iter().all(|key| !line.contains(key)));
        if !is_looked_up || !by_whole_key {
            return Some(format!("{line} in\n{plan}"));
        }
    }
    let joined = ["Hash Join", "Merge Join"];
    let join = joined.iter().find(|join| plan.contains(**join));
    join.map(|join| format!("{join} in\n{plan}"))
}

/// Runs the engine's frequent statements and checks their plans.
fn check_plans(fixture: &mut Fixture, ids: &[i64], group_id: i64) {
    let seen = plans(&fixture.database).len();
    let end = fixture.partition(ids[0]).next_offset;
    let storage = &mut fixture.storage;
    storage
        .commit(&WriteSet {
            segments: ids.iter().map(|&id| segment(id, end, 2)).collect(),
            cursors: ids.iter().map(|&id| ((group_id, id), cursor_at(end))).collect(),
            removed_cursors: vec![(0, 0)],
            replayed_dead_letters: vec![0],
            ..WriteSet::default()
        })
        .unwrap();
    storage.load_queues(&[queue_name(QUEUE)]).unwrap();
    storage.find_partition_owners(ids).unwrap();
    let reads =
        [Some(group_id), None].map(|group_id| CursorRead { partition_id: ids[0], group_id });
    storage.load_cursors(&reads).unwrap();
    storage.load_partitions(&[PartitionLookup::Id(ids[0])]).unwrap();
    storage.read_segments(&[SegmentRead::exact(ids[0], end..end + 2)]).unwrap();
    storage.read_hashes(&[OffsetRange { partition_id: ids[0], start: 0, end }]).unwrap();
    storage
        .scan_backlog(&[BacklogScan { queue_id: QUEUE_ID, group_id, after: "".into() }])
        .unwrap();
    let lease_id = lease_id::new_lease_id(lease_id::LeaseScope { group_id, ..Default::default() });
    storage.find_leases(&[LeaseLookup { lease_id, tenant: Some(TENANT) }]).unwrap();
    sweep(storage, 10);
    let plans = plans(&fixture.database).split_off(seen);
    let is_generic_insert = |plan: &String| {
        plan.contains("Insert on queen.durable_segment") && plan.contains("Output: unnest($")
    };
    assert!(plans.len() >= 9 && plans.iter().any(is_generic_insert));
    let problems: Vec<String> = plans.iter().filter_map(|plan| problem(plan)).collect();
    assert!(problems.is_empty(), "{}", problems.join("\n"));
}

#[test]
fn frequent_statements_use_indexes() {
    let (mut fixture, ids) = Fixture::with_partitions(40);
    let group = fixture.register(QUEUE, "workers", StartPosition::All);
    log_plans(&fixture.database);
    fixture.storage = fixture.worker().unwrap();
    let fill = format!(
"INSERT INTO queen.durable_partition SELECT -n, 1, n, 1 FROM generate_series(1, 10000) AS n;
         INSERT INTO queen.durable_segment SELECT -n, base, 1, 1, '', repeat('x', 200)::bytea
         FROM generate_series(1, 10000) AS n, generate_series(0, 4) AS base;
         INSERT INTO queen.durable_cursor SELECT {group}, -n, 0, 0 FROM generate_series(1, 10000) AS n");
    for change in ["SELECT", "VACUUM ANALYZE", &fill, "VACUUM ANALYZE"] {
        fixture.database.run(change);
        check_plans(&mut fixture, &ids, group);
    }
}

#[test]
fn cursor_update_skips_the_versions_that_a_snapshot_keeps() {
    let (mut fixture, ids) = Fixture::with_partitions(1);
    let key = (fixture.register(QUEUE, "workers", StartPosition::All), ids[0]);
    let move_to =
        |offset| WriteSet { cursors: [(key, cursor_at(offset))].into(), ..WriteSet::default() };
    fixture.commit(&move_to(0));
    let mut backup = fixture.database.client();
    backup.batch_execute("BEGIN ISOLATION LEVEL REPEATABLE READ; SELECT 1").unwrap();
    // The old versions fill 100 pages.
    fixture.database.run(
        "DO $$ BEGIN FOR n IN 1..700 LOOP
           UPDATE queen.durable_cursor SET last_error = repeat('x', 1000);
         END LOOP; END $$",
    );
    log_plans(&fixture.database);
    let name = &fixture.database.name;
    fixture.database.run(&format!(
        "ALTER DATABASE {name} SET auto_explain.log_analyze = on;
         ALTER DATABASE {name} SET auto_explain.log_buffers = on"
    ));
    fixture.storage = fixture.worker().unwrap();
    (1..=3).for_each(|offset| fixture.commit(&move_to(offset)));

    let plan = plans(&fixture.database).into_iter().rfind(|plan| plan.contains("durable_cursor"));
    let plan = plan.unwrap();
    let hits = plan.split("shared hit=").skip(1).map(|rest| {
        rest.split(|c: char| !c.is_ascii_digit()).next().unwrap().parse::<u32>().unwrap()
    });
    assert!(hits.max().unwrap() < 20, "{plan}");
    assert_eq!(fixture.partition(ids[0]).cursors, [(key.0, cursor_at(3))]);
}

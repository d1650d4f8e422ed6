//! Message TTLs and the expiry of queues and groups, on a simulated clock.

mod script;

use std::iter::repeat_n;

use bytes::Bytes;
use queen_ephemeral::types::Reply;
use queen_types::limits::{EXPIRE_STEP_MAX, GROUPS_MAX};

use self::script::{QUEUE, Script};
use super::hops::remote_partition;
use crate::random::Random;

/// One core and several, with pops that name the partition and pops that do not.
fn layouts() -> [Script; 4] {
    [(1, false), (1, true), (4, false), (4, true)]
        .map(|(cores, wildcard)| Script::new(cores, remote_partition(QUEUE), wildcard))
}

fn fill(script: &mut Script, count: usize, ttl_ms: Option<u64>) {
    for _ in 0..count / 10_000 {
        assert_eq!(script.push(repeat_n((Bytes::from_static(b"x"), ttl_ms), 10_000)), "");
    }
}

#[test]
fn scripted_cases() {
    let mut failures = Vec::new();
    for case in include_str!("cases.txt").split("\n\n").skip(1) {
        let (title, steps) = case.split_once('\n').unwrap();
        for (layout, mut script) in layouts().into_iter().enumerate() {
            failures.extend(
                script.run(steps).err().map(|err| format!("{title}, layout {layout}: {err}")),
            );
            script.check();
        }
    }
    assert!(failures.is_empty(), "{failures:#?}");
}

#[test]
fn million_messages_cost_nothing_until_due_and_expire_in_bounded_steps() {
    for (options, ttl_ms) in [("{}", Some(30_000)), (r#"{"ttlMs":30000}"#, None)] {
        let mut script = Script::new(1, "Default", true);
        script.step(&format!("configure {options}"));
        script.run("push a; lease g => a; ack g a => Acked").unwrap();
        fill(&mut script, 1_000_000, ttl_ms);
        assert_eq!(script.sleep(29_999), 2, "only the statistics and the lease cause a tick");
        assert_eq!(script.mesh.cores[0].shard().expiry_steps(), 0);
        script.run("stored => 1000000; sleep 1000; dropped => 1000000; bytes => 0").unwrap();
        assert!(script.largest_step <= EXPIRE_STEP_MAX as u64);
        assert!(script.mesh.cores[0].shard().expiry_steps() <= 1_001_000);
    }
}

#[test]
fn requests_do_bounded_work_on_an_expired_backlog() {
    for (ttl_ms, steps) in [
        (Some(300), "push a; jump 300; pop g"),
        (Some(300), "push a; jump 300; pop g 60000"),
        (Some(300), r#"configure {"maxLength":40000}; jump 300; push a; pop g"#),
        (None, r#"configure {"ttlMs":300}; jump 300; configure {}; push a; pop g"#),
    ] {
        for mut script in layouts() {
            fill(&mut script, 40_000, ttl_ms);
            let (setup, pop) = steps.rsplit_once(';').unwrap();
            script.run(setup).unwrap();
            match script.step(pop).as_str() {
                "parked" => script.run("sleep 100; woken => a").unwrap(),
                popped => assert_eq!(popped, "a", "{steps}"),
            }
            script.run("dropped => 40000").unwrap();
            assert!(script.largest_step <= 3 * EXPIRE_STEP_MAX as u64, "{steps}");
        }
    }
}

#[test]
fn messages_around_an_expired_range_are_delivered() {
    for mut script in layouts() {
        script.run("push a").unwrap();
        fill(&mut script, 10_000, Some(300));
        script.run("push b; sleep 400; stored => 2; pop g => a b").unwrap();
        script.check();
    }
}

#[test]
fn large_backlog_of_a_deleted_group_is_freed() {
    let mut script = Script::new(1, "Default", true);
    script.run("pop behind; pop ahead").unwrap();
    fill(&mut script, 30_000, None);
    (0..10_000).for_each(|_| script.run("pop ahead => x x x").unwrap());
    script.run("delete behind => true").unwrap();
    assert_ne!(script.step("stored"), "0", "the work is sliced");
    script.check();
    script.run("sleep 100; stored => 0").unwrap();
}

#[test]
fn deleted_and_expired_groups_free_their_slots() {
    let mut script = Script::new(1, "Default", false);
    (0..GROUPS_MAX).for_each(|group| script.run(&format!("pop {group}")).unwrap());
    assert!(script.step("pop new").contains("groupExpiresMs"));
    script.run("delete 7 => true; pop new").unwrap();
    assert!(script.step("pop 7").contains("groupExpiresMs"));
    let steps = r#"configure {"groupExpiresMs":300}; sleep 300; push a; pop 7 => a; groups => 7:0"#;
    script.run(steps).unwrap();
}

#[test]
fn queue_in_use_is_checked_once_per_tick() {
    let mut script = Script::new(1, "Default", true);
    script.run(r#"configure {"queueExpiresMs":1}; pop g 5000 => parked"#).unwrap();
    assert!(script.sleep(1_000) <= 11);
}

/// Frames are delayed at random, so deletions and expiry overtake pops, offers and requeues.
#[test]
fn random_steps_answer_every_request_and_leak_nothing() {
    let steps: Vec<&str> =
        r#"push a; push b:0 c; push a:40 b:300 c:900; push a:0 b:0 c:0 d:0; reset;
        pop G; pop G 400; lease G; lease G 400; ack G a; nack G b; ack G c; delete G; woken;
        jump 70; sleep 150; sleep 70000; sleep 240000; configure {}; configure {"maxLength":5};
        configure {"ttlMs":200,"maxLength":5}; configure {"maxLength":5,"policy":"dropOldest"};
        configure {"groupExpiresMs":100,"queueExpiresMs":300,"maxLength":5,"policy":"dropOldest"};
        configure {"groupExpiresMs":300,"windowBuffer":{"ms":50}}"#
            .split(';')
            .collect();
    for seed in 0..crate::env_number("QUEEN_SIM_MESH_SEEDS").unwrap_or(150) {
        let (mut random, mut script) = (Random::new(seed), Script::new(3, "Default", true));
        script.settles = false;
        for _ in 0..200 {
            script.partition = *random.pick(&["Default", "p1", "p2", "p3"]);
            script.wildcard = random.chance(60);
            let group = *random.pick(&["g", "h", "i"]);
            script.step(&random.pick(&steps).replace('G', group));
            let core = random.below(3) as usize;
            script.event(core, |mesh| mesh.cores[core].receive_next(mesh.now));
            if random.chance(30)
                && let Some((_, Reply::Popped(popped))) = script.replies.pop_back()
            {
                script.event(core, |mesh| mesh.cores[core].requeue(mesh.now, popped));
            }
            script.check();
        }
        script.sleep(1_000);
        script.settles = true;
        let result = script
            .run(r#"configure {"queueExpiresMs":100}; sleep 2000; queue => gone; bytes => 0"#);
        assert_eq!(
            (result, script.unanswered, script.mesh.registry.cursors()),
            (Ok(()), 0, 0),
            "seed {seed}"
        );
    }
}

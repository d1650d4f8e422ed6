//! Checks that exclusion restores service after broken links, raises no false alarms, and does not
//! leave a cluster worse off than PostgreSQL's view alone would.

mod cluster;

use cluster::Cluster;
use queen_cluster::JoinState;

/// Covers several exclusions in a row, or an eviction and an exclusion.
const SETTLE_MS: u64 = 12_000;

fn seeds() -> std::ops::Range<u64> {
    0..crate::env_number("QUEEN_SIM_EXCLUSION_SEEDS").unwrap_or(crate::default_seeds(100))
}

fn links(size: usize) -> impl Iterator<Item = [usize; 2]> {
    (0..size)
        .flat_map(move |from| (0..size).map(move |to| [from, to]))
        .filter(|[from, to]| from != to)
}

/// Asserts that exactly these brokers are ready, and that they serve all queues from the same owners.
#[track_caller]
fn assert_serving(cluster: &Cluster, brokers: &[usize]) {
    assert_eq!(cluster.ready(), brokers, "{}", cluster.describe());
    assert_eq!(cluster.served_percent(brokers), vec![100; brokers.len()], "{}", cluster.describe());
    for &broker in brokers {
        assert_eq!(
            cluster.assess(broker).placement.owners.len(),
            brokers.len(),
            "{}",
            cluster.describe()
        );
    }
}

/// A load balancer may choose any ready broker, so this compares the worst ones.
#[track_caller]
fn assert_no_worse(cluster: &Cluster, seed: u64) {
    let with = cluster.served_percent(&cluster.ready());
    let without = cluster.served_percent_without_exclusion();
    assert!(
        with.iter().min() >= without.iter().min(),
        "seed {seed}: {with:?} < {without:?}, {}",
        cluster.describe()
    );
}

#[track_caller]
fn heal(cluster: &mut Cluster, duration_ms: u64) {
    cluster.cuts.clear();
    cluster.is_database_up = true;
    cluster.run(duration_ms);
    assert_serving(cluster, &cluster.running());
}

/// Lets the cluster settle on its cuts, and then heals them.
fn check_cuts(mut cluster: Cluster, seed: u64) {
    let size = cluster.running().len();
    let unheard = |broker| cluster.cuts.iter().filter(|[from, _]| *from == broker).count();
    let all_decide = (0..size).all(|broker| 2 * unheard(broker) < size);
    cluster.run(SETTLE_MS);
    let has_settled = (0..4).any(|_| {
        let before = (cluster.joins, cluster.ready());
        cluster.run(20_000);
        (cluster.joins, cluster.ready()) == before
    });
    assert!(has_settled, "seed {seed}: {}", cluster.describe());
    assert_no_worse(&cluster, seed);
    if all_decide && cluster.is_database_up {
        assert_serving(&cluster, &cluster.ready());
    }
    // Two excluded brokers that are cut from each other can rejoin together, which counts as a flap.
    heal(&mut cluster, if size == 3 { 20_000 } else { 50_000 });
}

#[test]
fn every_pattern_of_cuts_among_three_brokers_settles_and_heals() {
    for pattern in 0..128 {
        let mut cluster = Cluster::formed(pattern, 3);
        let cuts = links(3).enumerate().filter(|(bit, _)| pattern >> bit & 1 == 1);
        cluster.cuts = cuts.map(|(_, link)| link).collect();
        cluster.is_database_up = pattern < 64;
        check_cuts(cluster, pattern);
    }
}

#[test]
fn random_cuts_among_five_brokers_settle_and_heal() {
    for seed in seeds() {
        let mut cluster = Cluster::formed(seed, 5);
        let percent = cluster.random.between(5, 50);
        cluster.cuts = links(5).filter(|_| cluster.random.chance(percent)).collect();
        cluster.is_database_up = cluster.random.chance(70);
        check_cuts(cluster, seed);
    }
}

#[test]
fn no_sequence_of_faults_is_worse_than_without_exclusion() {
    for seed in seeds() {
        let mut cluster = Cluster::formed(seed, 3 + seed as usize % 3);
        for _ in 0..8 {
            let running = cluster.running();
            let [broker, other] = [(); 2].map(|()| *cluster.random.pick(&running));
            match cluster.random.below(10) {
                0 if running.len() > 1 => cluster.kill(broker),
                1 if running.len() > 1 => cluster.stop(broker),
                2 if running.len() < 5 => _ = cluster.start(),
                3 | 4 => cluster.is_database_up ^= true,
                5 => cluster.cuts.clear(),
                6 => running.iter().for_each(|&peer| cluster.cut(broker, peer)),
                7 => _ = cluster.cuts.insert([broker, other]),
                _ => cluster.cut(broker, other),
            }
            cluster.run(SETTLE_MS);
            assert_no_worse(&cluster, seed);
        }
        heal(&mut cluster, 60_000);
    }
}

#[test]
fn one_faulty_broker_of_three_is_excluded_within_three_seconds() {
    for seed in 0..48 {
        let mut cluster = Cluster::formed(seed, 3);
        let faulty = seed as usize % 3;
        let healthy = Vec::from_iter((0..3).filter(|&it| it != faulty));
        match seed % 4 {
            0 => healthy.iter().for_each(|&peer| cluster.cut(peer, faulty)),
            1 => cluster.cuts.extend(healthy.iter().map(|&peer| [peer, faulty])),
            2 => cluster.cuts.extend(healthy.iter().map(|&peer| [faulty, peer])),
            _ => {
                cluster.is_database_up = false;
                cluster.kill(faulty);
            }
        }
        cluster.run(3_000);
        assert_eq!(cluster.served_percent(&healthy), [100, 100], "seed {seed}");
        cluster.run(1_000);
        assert_serving(&cluster, &healthy);
    }
}

#[test]
fn pauses_exclude_nobody() {
    for seed in 0..10 {
        let mut cluster = Cluster::formed(seed, 3);
        for _ in 0..20 {
            let broker = cluster.random.below(3) as usize;
            cluster.pause(broker, 1_000);
            let duration_ms = cluster.random.between(1_300, 2_000);
            cluster.run(duration_ms);
            assert_serving(&cluster, &[0, 1, 2]);
        }
        for broker in 0..3 {
            let duration_ms = cluster.random.between(30_000, 30_800);
            cluster.pause(broker, duration_ms);
        }
        cluster.run(45_000);
        assert_eq!(cluster.joins, 3);
    }
}

#[test]
fn flapping_link_moves_queues_only_at_first() {
    let mut cluster = Cluster::formed(0, 3);
    for _ in 0..20 {
        cluster.cut(0, 1);
        cluster.run(4_000);
        cluster.cuts.clear();
        cluster.run(10_000);
    }
    assert_eq!(cluster.joins, 4);
    heal(&mut cluster, 130_000);
    cluster.cut(0, 1);
    cluster.run(4_000);
    heal(&mut cluster, 7_000);
}

#[test]
fn broker_with_a_wrong_address_is_never_ready() {
    for size in [1, 2] {
        let mut cluster = Cluster::formed(0, size);
        let new = cluster.start();
        cluster.cuts.extend((0..size).map(|peer| [peer, new]));
        for _ in 0..200 {
            cluster.run(100);
            assert_eq!(cluster.ready(), Vec::from_iter(0..size));
        }
        assert!(cluster.assess(new).unreachable.contains(&[1, cluster.joins]));
        heal(&mut cluster, 7_000);
    }
}

#[test]
fn cold_start_does_not_wait_for_dead_members() {
    for size in [1, 3] {
        let mut cluster = Cluster::formed(0, 3);
        (0..3).for_each(|broker| cluster.kill(broker));
        cluster.run(10_000);
        let new = Vec::from_iter((0..size).map(|_| cluster.start()));
        cluster.run(4_000);
        assert_eq!(cluster.ready(), new);
        heal(&mut cluster, 2_000);
    }
}

#[test]
fn scaling_down_needs_no_database() {
    let mut cluster = Cluster::formed(0, 5);
    cluster.is_database_up = false;
    for broker in 0..4 {
        cluster.stop(broker);
        assert_serving(&cluster, &cluster.running());
        cluster.run(5_000);
    }
    assert_eq!(cluster.assess(4).join_state, JoinState::Joined);
}

#[test]
fn excluded_survivor_serves_again() {
    for is_database_up in [true, false] {
        let mut cluster = Cluster::formed(0, 3);
        cluster.cut(0, 2);
        cluster.run(4_000);
        assert_serving(&cluster, &[0, 1]);
        cluster.is_database_up = is_database_up;
        (0..2).for_each(|broker| cluster.kill(broker));
        cluster.run(5_000);
        assert_no_worse(&cluster, 0);
        heal(&mut cluster, 7_000);
    }
}

#[test]
fn excluded_members_count_towards_a_majority_and_replace_the_last_owner() {
    let mut cluster = Cluster::formed(0, 5);
    cluster.is_database_up = false;
    (2..5).for_each(|broker| {
        cluster.cut(0, broker);
        cluster.run(4_000);
        cluster.cuts.clear();
    });
    assert_serving(&cluster, &[0, 1]);
    cluster.kill(0);
    cluster.run(4_000);
    assert_serving(&cluster, &[1]);
    cluster.kill(1);
    cluster.run(5_000);
    assert_serving(&cluster, &[2, 3, 4]);
}

#[test]
fn broker_that_reaches_nobody_is_isolated_but_ready() {
    let mut cluster = Cluster::formed(0, 3);
    cluster.is_database_up = false;
    (0..2).for_each(|peer| cluster.cut(peer, 2));
    cluster.run(4_000);
    assert_eq!(cluster.assess(2).join_state, JoinState::Isolated);
    assert_eq!(cluster.ready(), [0, 1, 2]);
}

#[test]
fn without_a_majority_excluded_members_serve_beside_the_dead_owners() {
    for (size, first_excluded, killed) in [(5, 4, 1..4), (4, 2, 0..2)] {
        let mut cluster = Cluster::formed(0, size);
        cluster.is_database_up = false;
        for broker in first_excluded..size {
            cluster.cut(0, broker);
            cluster.run(4_000);
            cluster.cuts.clear();
        }
        assert_serving(&cluster, &Vec::from_iter(0..first_excluded));
        killed.for_each(|broker| cluster.kill(broker));
        cluster.run(5_000);
        for broker in cluster.running() {
            assert_eq!(cluster.assess(broker).placement.owners.len(), size);
        }
    }
}

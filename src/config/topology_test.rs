//! Checks the CPU assignment on the machines in `topologies/`, which are in the format of
//! `lscpu -p=CPU,CORE,SOCKET,NODE`. Each file says whether it was recorded.

use std::collections::{BTreeMap, BTreeSet};

use crate::load::tests::load_on;
use crate::pinning::cpu_list;
use crate::topology::parse_cpu_list;
use crate::{CgroupLimits, Config, ConfigError, CpuDivision, Host};

const SMT_8: &str = include_str!("topologies/8-smt.csv");
const NO_SMT_8: &str = include_str!("topologies/8-no-smt.csv");
const HYBRID_32: &str = include_str!("topologies/32-hybrid.csv");
const TWO_SOCKETS_32: &str = include_str!("topologies/32-two-sockets.csv");
const POWER7_64: &str = include_str!("topologies/64-power7.csv");
const SMT_64: &str = include_str!("topologies/64-smt.csv");
const XEON_64: &str = include_str!("topologies/64-xeon.csv");
const EPYC_96: &str = include_str!("topologies/96-epyc.csv");
const ARM_128: &str = include_str!("topologies/128-arm.csv");
const ALL: [&str; 9] =
    [SMT_8, NO_SMT_8, HYBRID_32, TWO_SOCKETS_32, POWER7_64, SMT_64, XEON_64, EPYC_96, ARM_128];

struct Machine {
    core_of_cpu: Vec<usize>,
    usable_cpus: Vec<usize>,
    cpuset: Vec<usize>,
    quota: Option<usize>,
    files: BTreeMap<String, String>,
}

impl Machine {
    fn new(lscpu: &str) -> Machine {
        let lines = lscpu.lines().filter(|line| !line.starts_with('#'));
        let rows: Vec<Vec<usize>> = lines.map(|line| parse_cpu_list(line).unwrap()).collect();
        let cpus_with = |column: usize, value: usize| {
            let matching = rows.iter().filter(|row| row[column] == value);
            cpu_list(&Vec::from_iter(matching.map(|row| row[0])))
        };
        let mut files = BTreeMap::new();
        let mut add = |path: String, text: String| {
            files.insert(format!("/sys/devices/system/{path}"), text + "\n");
        };
        for row in &rows {
            let [cpu, core, socket, node] = row[..] else { panic!("{row:?}") };
            add(format!("cpu/cpu{cpu}/topology/thread_siblings_list"), cpus_with(1, core));
            add(format!("cpu/cpu{cpu}/topology/physical_package_id"), socket.to_string());
            add(format!("node/node{node}/cpulist"), cpus_with(3, node));
        }
        let nodes = BTreeSet::from_iter(rows.iter().map(|row| row[3]));
        add("node/online".to_owned(), cpu_list(&Vec::from_iter(nodes)));
        let cpus = Vec::from_iter(0..rows.len());
        add("cpu/online".to_owned(), cpu_list(&cpus));
        let core_of_cpu = rows.iter().map(|row| row[1]).collect();
        Machine { core_of_cpu, usable_cpus: cpus.clone(), cpuset: cpus, quota: None, files }
    }

    fn file(mut self, path: &str, text: &str) -> Machine {
        self.files.insert(path.to_owned(), format!("{text}\n"));
        self
    }

    fn mask(mut self, cpus: &str) -> Machine {
        self.usable_cpus = parse_cpu_list(cpus).unwrap();
        self
    }

    /// As seen from a shell after a boot with `isolcpus`.
    fn isolate(mut self, cpus: &str) -> Machine {
        let isolated = parse_cpu_list(cpus).unwrap();
        self.usable_cpus.retain(|cpu| !isolated.contains(cpu));
        self.file("/sys/devices/system/cpu/isolated", cpus)
    }

    fn with_host<T>(&self, action: impl FnOnce(&Host<'_>) -> T) -> T {
        action(&Host {
            usable_cpus: &self.usable_cpus,
            cpuset: &|| self.cpuset.clone(),
            cgroup: CgroupLimits { cpus: self.quota, memory_bytes: None },
            read_file: &|path| self.files.get(path).cloned(),
            has_postgres: &|_| Ok(true),
        })
    }

    fn load(&self, flags: &[&str]) -> Config {
        self.with_host(|host| load_on(host, flags, &[])).unwrap()
    }

    /// The shards' CPUs, then the engine's.
    fn layout(&self, flags: &[&str]) -> String {
        let server = self.load(flags).server;
        let shards = Vec::from_iter(server.pins.into_iter().flatten());
        format!("{} / {}", cpu_list(&shards), cpu_list(&server.engine_cpus))
    }

    fn cores(&self, cpus: &[usize]) -> BTreeSet<usize> {
        cpus.iter().map(|&cpu| self.core_of_cpu[cpu]).collect()
    }
}

#[test]
fn default_layouts() {
    for (lscpu, expected) in [
        (SMT_8, "2-3 / 0-1,4-5"),
        (NO_SMT_8, "3-7 / 1-2"),
        (TWO_SOCKETS_32, "3-7 / 1-2,17-18"),
        (POWER7_64, "16,20,24,28,32,36,40,44,48,52,56,60 / 8-15"),
        (SMT_64, "8-31 / 4-7,36-39"),
        (XEON_64, "8,10,12,14,16,18,20,22,24,26,28,30 / 4,6,36,38"),
        (EPYC_96, "6-23 / 3-5,51-53"),
        (ARM_128, "12-63 / 8-11"),
    ] {
        assert_eq!(Machine::new(lscpu).layout(&[]), expected);
    }
    assert_eq!(Machine::new(NO_SMT_8).layout(&["--durable=off"]), "2-7 / 1");
}

#[test]
fn shards_engine_and_load_never_share_a_core() {
    for machine in ALL.map(Machine::new) {
        let cores = machine.cores(&machine.usable_cpus).len() as u16;
        for shards in [None, Some(1), Some(cores / 2), Some(cores - 1)] {
            let shards = shards.map(|shards| shards.min(62));
            for divide in [CpuDivision::broker_alone, CpuDivision::with_load] {
                let division = machine.with_host(|host| divide(host, shards)).unwrap();
                let shard_cores = machine.cores(&division.shards);
                assert_eq!(shard_cores.len(), shards.map_or(division.shards.len(), usize::from));
                assert!(shard_cores.is_disjoint(&machine.cores(&division.engine)), "{division}");
                let broker_cores = machine.cores(&division.broker);
                assert!(broker_cores.is_superset(&shard_cores), "{division}");
                assert!(broker_cores.is_disjoint(&machine.cores(&division.load)), "{division}");
            }
        }
    }
}

#[test]
fn shards_follow_the_network_card() {
    let machine = |card_node| {
        Machine::new(TWO_SOCKETS_32)
            .file("/proc/net/route", "Iface\tDestination\neth0\t0000000A\neth1\t00000000\t01")
            .file("/sys/class/net/eth1/device/numa_node", card_node)
    };
    assert_eq!(machine("1").layout(&[]), "11-15 / 9-10,25-26");
    assert_eq!(machine("-1").layout(&[]), "3-7 / 1-2,17-18");
    assert_eq!(machine("1").mask("0-8").layout(&[]), "3-7 / 1-2", "one core on its node");
    assert_eq!(machine("1").layout(&["--shards=10"]), "6-15 / 1-5,17-21");
}

#[test]
fn shards_avoid_efficiency_cores() {
    let intel = || Machine::new(HYBRID_32).file("/sys/devices/cpu_atom/cpus", "16-31");
    assert_eq!(intel().layout(&[]), "2,4,6,8,10,12,14 / 0-1,19-31");
    assert_eq!(intel().mask("16-19").layout(&[]), "18-19 / 16-17");
    let mut arm = Machine::new(NO_SMT_8);
    for (cpu, capacity) in [1024, 1024, 870, 870, 400, 400, 400, 400].into_iter().enumerate() {
        let path = format!("/sys/devices/system/cpu/cpu{cpu}/cpu_capacity");
        arm = arm.file(&path, &capacity.to_string());
    }
    assert_eq!(arm.layout(&[]), "1-3 / 0,5-7");
}

#[test]
fn affinity_mask_and_quota_limit_the_cores() {
    for (mask, expected) in [
        ("5", "5 / "),
        ("0-1", "0 / 1"),
        ("0,32", "0 / 32"),
        ("0-1,32-33", "0 / 1,33"),
        ("4-7,38-41", "6-7,40-41 / 4-5"),
    ] {
        assert_eq!(Machine::new(SMT_64).mask(mask).layout(&[]), expected, "{mask}");
    }
    for (quota, shards) in [(6, 4), (48, 24)] {
        let machine = Machine { quota: Some(quota), ..Machine::new(SMT_64) };
        assert_eq!(machine.load(&[]).server.pins, vec![None; shards]);
    }
}

#[test]
fn list_reaches_isolated_cpus() {
    for (lscpu, isolated, flags, expected) in [
        (NO_SMT_8, "3-7", &["--pin=3-7,1-2", "--shards=5"][..], "3-7 / 1-2"),
        (NO_SMT_8, "3-7", &["--pin=3-7,1-2"], "3-7 / 1-2"),
        (NO_SMT_8, "3-7", &["--pin=3-7", "--durable=off"], "3-7 / 0-2"),
        (NO_SMT_8, "2-7", &["--pin=2-7,1", "--durable=off"], "2-7 / 1"),
        (SMT_64, "8-31,40-63", &["--pin=8-31,4-7"], "8-31 / 4-7"),
    ] {
        let machine = Machine::new(lscpu).isolate(isolated);
        assert_eq!(machine.layout(flags), expected, "{flags:?}");
        assert_eq!(machine.load(flags).warnings, [""; 0], "{flags:?}");
    }
}

#[test]
fn warns_about_idle_isolated_cpus() {
    let machine = Machine::new(NO_SMT_8).isolate("3-7");
    let remedy = "will stay idle; to run shards there, set QUEEN_SHARDS=5 and QUEEN_PIN=3-7";
    for (flags, idle) in [(&[][..], "3-7"), (&["--pin=off"], "3-7"), (&["--pin=3-4"], "5-7")] {
        assert_eq!(machine.load(flags).warnings, [format!("isolated CPU {idle} {remedy}")]);
    }
    for divide in [CpuDivision::broker_alone, CpuDivision::with_load] {
        let warning = machine.with_host(|host| divide(host, None).unwrap().isolation_warning(host));
        assert_eq!(warning, Some(format!("isolated CPU 3-7 {remedy}")));
    }
    assert_eq!(machine.mask("0-7").load(&[]).warnings, [""; 0]);
    let warnings = Machine::new(SMT_8).isolate("2-3,6-7").load(&[]).warnings;
    assert!(warnings[0].ends_with("QUEEN_SHARDS=2 and QUEEN_PIN=2-3"), "{warnings:?}");
}

#[test]
fn cpuset_limits_the_list() {
    let machine = Machine { cpuset: vec![0, 1, 2], ..Machine::new(NO_SMT_8).isolate("3-7") };
    assert!(machine.load(&[]).warnings[0].contains("extend the cgroup's cpuset"));
    let errors = [
        "--pin lists CPU 3-7, but the cpuset allows only 0-2; extend the cgroup's cpuset \
         (systemd's AllowedCPUs=, Docker's --cpuset-cpus), or change the list",
        "--pin lists unavailable CPU 8; usable CPUs: 0-2",
    ];
    assert_eq!(
        machine.with_host(|host| load_on(host, &["--pin=3-8,1-2"], &[])),
        Err(ConfigError::Invalid(errors.map(String::from).into()))
    );
}

#[test]
fn each_cpu_is_a_core_without_sysfs() {
    let mut machine = Machine::new(SMT_8);
    machine.files.values_mut().for_each(|text| *text = "?".to_owned());
    assert_eq!(machine.layout(&[]), "3-7 / 1-2");
    machine.files.clear();
    assert_eq!(machine.layout(&[]), "3-7 / 1-2");
}

#[test]
fn warns_about_shards_on_one_core() {
    let machine = Machine::new(SMT_8);
    for (flags, cpus) in [(&["--shards=3", "--pin=1,2,5"][..], "1,5"), (&["--shards=5"], "3,7")] {
        let warnings = machine.load(flags).warnings;
        let expected = format!("the shards on CPU {cpus} share physical cores");
        assert!(warnings.iter().any(|warning| warning.starts_with(&expected)), "{warnings:?}");
    }
    assert_eq!(machine.load(&["--shards=4"]).warnings, [""; 0]);
    assert_eq!(machine.layout(&["--shards=4"]), "0-3 / 4-7");
    assert_eq!(machine.layout(&["--shards=2", "--pin=1,2"]), "1-2 / 0,3-4,7");
}

#[test]
fn division_is_shell_assignments() {
    let divide = |machine: Machine, shards| {
        let division = machine.with_host(|host| CpuDivision::with_load(host, shards));
        division.map(|division| division.to_string().replace('\n', " "))
    };
    assert_eq!(
        divide(Machine::new(SMT_64), None).unwrap(),
        "shard_count=14 shards=18-31 engine=16-17,48-49 pin=18-31,16-17,48-49 \
         broker=16-31,48-63 load=0-15,32-47 load_threads=32"
    );
    for (mask, load) in [("0-1", 1), ("0,4", 4), ("0", 0)] {
        assert_eq!(
            divide(Machine::new(SMT_8).mask(mask), None).unwrap(),
            format!("shard_count=1 shards=0 engine= pin=0 broker=0 load={load} load_threads=1")
        );
    }
    assert!(divide(Machine::new(SMT_8), Some(4)).unwrap_err().contains("no physical core"));
}

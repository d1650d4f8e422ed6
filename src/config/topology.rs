//! Groups the usable CPUs into physical cores, and ranks the cores by their suitability for shards.
//! The files are described in the kernel's `Documentation/ABI` and `admin-guide/cputopology`.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

/// Returns the contents of a file under `/sys` or `/proc`, or `None` if it cannot be read.
pub type ReadFile<'a> = &'a dyn Fn(&str) -> Option<String>;

/// The [`ReadFile`] of this machine.
pub fn read_system_file(path: &str) -> Option<String> {
    std::fs::read_to_string(path).ok()
}

#[derive(Clone, Debug)]
pub(super) struct Core {
    /// The usable hardware threads: non-empty and ascending.
    pub(super) cpus: Vec<usize>,
    /// An efficiency core of a hybrid processor.
    pub(super) is_slow: bool,
    /// On the NUMA node chosen for the broker, or on another node of the same socket.
    pub(super) is_local: bool,
    node: Option<usize>,
    socket: Option<usize>,
}

impl Core {
    fn is_near(&self, other: &Core) -> bool {
        self.node == other.node || (self.socket.is_some() && self.socket == other.socket)
    }
}

/// The physical cores that the process may use.
#[derive(Clone, Debug)]
pub struct Topology {
    /// Non-empty, with the best core for a shard first.
    pub(super) cores: Vec<Core>,
}

impl Topology {
    /// Without sysfs, each CPU counts as a core, and all are alike.
    ///
    /// # Panics
    /// If `usable_cpus`, which must be ascending, is empty.
    pub fn read(usable_cpus: &[usize], read_file: ReadFile<'_>) -> Topology {
        let mut cores = read_cores(usable_cpus, &Sysfs(read_file));
        let card_node = Sysfs(read_file).network_card_node();
        // The network card's node wins unless the affinity mask leaves it far fewer cores.
        let score = |core: &Core| {
            let near = cores.iter().filter(|other| core.is_near(other)).count();
            if card_node.is_some() && core.node == card_node { 2 * near } else { near }
        };
        let best = cores.iter().min_by_key(|core| Reverse(score(core)));
        let best = best.expect("a CPU is usable").clone();
        for core in &mut cores {
            core.is_local = core.is_near(&best);
        }
        // Interrupts and kernel housekeeping favor the first CPUs, so shards start from the last.
        // Of two cores, neither can be kept free of them.
        if cores.len() > 2 {
            cores.sort_by_key(|core| Reverse((core.node, core.cpus[0])));
        }
        cores.sort_by_key(|core| (core.is_slow, !core.is_local));
        Topology { cores }
    }

    /// Whether both CPUs are usable and belong to one physical core.
    pub fn share_core(&self, first: usize, second: usize) -> bool {
        self.cores.iter().any(|core| core.cpus.contains(&first) && core.cpus.contains(&second))
    }

    pub(super) fn local_cores(&self) -> impl Iterator<Item = &Core> {
        self.cores.iter().filter(|core| core.is_local)
    }
}

/// Returns all CPUs of `cores`, ascending.
pub(super) fn cpus_of<'a>(cores: impl IntoIterator<Item = &'a Core>) -> Vec<usize> {
    let mut cpus: Vec<usize> = cores.into_iter().flat_map(|core| &core.cpus).copied().collect();
    cpus.sort_unstable();
    cpus
}

/// Returns the cores in the order of their first CPU. None is marked as local.
fn read_cores(usable_cpus: &[usize], sysfs: &Sysfs<'_>) -> Vec<Core> {
    let mut nodes = BTreeMap::new();
    for node in sysfs.list("system/node/online") {
        let cpus = sysfs.list(&format!("system/node/node{node}/cpulist"));
        nodes.extend(cpus.into_iter().map(|cpu| (cpu, node)));
    }
    let slow_cpus = sysfs.slow_cpus(usable_cpus);
    let mut cores: Vec<Core> = Vec::new();
    for &cpu in usable_cpus {
        let siblings = sysfs.list(&format!("system/cpu/cpu{cpu}/topology/thread_siblings_list"));
        match cores.iter_mut().find(|core| siblings.contains(&core.cpus[0])) {
            Some(core) => core.cpus.push(cpu),
            None => cores.push(Core {
                cpus: vec![cpu],
                is_slow: slow_cpus.contains(&cpu),
                is_local: false,
                node: nodes.get(&cpu).copied(),
                socket: sysfs.number(&format!("system/cpu/cpu{cpu}/topology/physical_package_id")),
            }),
        }
    }
    cores
}

/// Reads files whose paths are relative to `/sys/devices`.
struct Sysfs<'a>(ReadFile<'a>);

impl Sysfs<'_> {
    fn list(&self, path: &str) -> Vec<usize> {
        let text = self.0(&format!("/sys/devices/{path}"));
        text.and_then(|text| parse_cpu_list(&text)).unwrap_or_default()
    }

    /// `None` also for -1, which the kernel reports for an unknown value.
    fn number(&self, path: &str) -> Option<usize> {
        self.0(&format!("/sys/devices/{path}"))?.trim().parse().ok()
    }

    /// Returns the CPUs with less than three quarters of the highest usable capacity. Intel
    /// processors list their efficiency cores instead.
    fn slow_cpus(&self, usable_cpus: &[usize]) -> Vec<usize> {
        let efficiency_cpus = self.list("cpu_atom/cpus");
        let capacity = |cpu: usize| {
            if efficiency_cpus.contains(&cpu) {
                return 0;
            }
            self.number(&format!("system/cpu/cpu{cpu}/cpu_capacity")).unwrap_or(1024)
        };
        let highest = usable_cpus.iter().map(|&cpu| capacity(cpu)).max().unwrap_or(0);
        usable_cpus.iter().copied().filter(|&cpu| capacity(cpu) < highest / 4 * 3).collect()
    }

    /// The NUMA node of the interface that has the default IPv4 route.
    fn network_card_node(&self) -> Option<usize> {
        let routes = self.0("/proc/net/route")?;
        let default = routes.lines().find(|line| line.split('\t').nth(1) == Some("00000000"))?;
        let interface = default.split('\t').next()?;
        self.0(&format!("/sys/class/net/{interface}/device/numa_node"))?.trim().parse().ok()
    }
}

/// Parses a list such as `0,2-5`, the format of `QUEEN_PIN` and of sysfs.
pub(super) fn parse_cpu_list(text: &str) -> Option<Vec<usize>> {
    let mut cpus = Vec::new();
    for part in text.split(',') {
        let (first, last) = part.split_once('-').unwrap_or((part, part));
        let first = cpu_number(first)?;
        let last = cpu_number(last)?;
        if first > last {
            return None;
        }
        cpus.extend((first..=last).map(usize::from));
    }
    Some(cpus)
}

/// `u16` covers any real machine and limits the size of an expanded range.
fn cpu_number(text: &str) -> Option<u16> {
    let text = text.trim();
    // `parse` alone would accept a leading plus sign.
    let digits = text.bytes().all(|byte| byte.is_ascii_digit());
    digits.then(|| text.parse().ok()).flatten()
}

/// Returns the CPUs that are in either list, ascending.
pub(super) fn union(first: &[usize], second: &[usize]) -> Vec<usize> {
    BTreeSet::from_iter(first.iter().chain(second).copied()).into_iter().collect()
}

//! Chooses the number of shards (event loop threads), and assigns CPUs to them and to the engine
//! (the thread that runs durable queues). Learns about the machine only from a [`Host`].

use queen_types::limits::SHARDS_MAX;

use super::Host;
use super::topology::{Core, Topology, cpus_of, parse_cpu_list, union};

const CPUSET_REMEDY: &str =
    "extend the cgroup's cpuset (systemd's AllowedCPUs=, Docker's --cpuset-cpus)";

/// The value of `QUEEN_PIN`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Pin {
    /// Pin the shards if that leaves a CPU for the engine, or if one shard has the only CPU.
    Auto,
    Off,
    /// Pin each shard to the CPU at its index.
    List(Vec<usize>),
}

impl Pin {
    /// Parses `auto`, `off`, or a comma-separated list of CPUs and ranges such as `0,2-5`.
    pub(super) fn parse(text: &str) -> Option<Pin> {
        if text.eq_ignore_ascii_case("auto") {
            return Some(Pin::Auto);
        }
        if text.eq_ignore_ascii_case("off") {
            return Some(Pin::Off);
        }
        parse_cpu_list(text).map(Pin::List)
    }

    /// Returns the affinity mask and the listed CPUs that the cpuset allows. A list overrides the
    /// mask, because by default that excludes isolated CPUs.
    pub(super) fn usable_cpus(&self, host: &Host<'_>) -> Vec<usize> {
        let Pin::List(listed) = self else {
            return host.usable_cpus.to_vec();
        };
        let is_usable = |cpu: &usize| host.usable_cpus.contains(cpu) || listed.contains(cpu);
        host.allowed_cpus().into_iter().filter(is_usable).collect()
    }

    pub(super) fn shards_max(&self) -> u16 {
        match self {
            Pin::List(cpus) => u16::try_from(cpus.len()).unwrap_or(SHARDS_MAX),
            Pin::Auto | Pin::Off => SHARDS_MAX,
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct PinPlan {
    /// The CPU of each shard, or `None` if it is not pinned.
    pub(super) pins: Vec<Option<usize>>,
    /// The CPUs that the engine may run on. Empty means unrestricted.
    pub(super) engine_cpus: Vec<usize>,
    /// Explanation for the startup log.
    pub(super) summary: String,
}

impl PinPlan {
    fn pinned(cpus: &[usize], engine_cpus: Vec<usize>, reason: &str) -> PinPlan {
        let engine = match engine_cpus.as_slice() {
            [] => "none is left for the engine, which is not pinned".to_owned(),
            remaining => format!("the engine gets CPU {}", cpu_list(remaining)),
        };
        PinPlan {
            summary: format!(
                "{} pinned to CPU {} ({reason}); {engine}",
                pluralize(cpus.len(), "shard"),
                cpu_list(cpus),
            ),
            pins: cpus.iter().copied().map(Some).collect(),
            engine_cpus,
        }
    }

    pub(super) fn unpinned(shards: usize, reason: &str) -> PinPlan {
        PinPlan {
            pins: vec![None; shards],
            engine_cpus: Vec::new(),
            summary: format!("shards and engine are not pinned: {reason}"),
        }
    }
}

/// How many of `cores` to leave to interrupts and the rest of the system.
fn system_cores(cores: usize) -> usize {
    cores / 8
}

/// How many of `cores` to reserve for the engine and PostgreSQL.
pub(super) fn engine_cores(cores: usize, embedded: bool) -> usize {
    let least = if embedded && cores >= 4 { 2 } else { 1 };
    (cores / 8).clamp(least, 4)
}

/// Returns one shard per local physical core, after the reservations that `tuning/README.md`
/// describes. `quota` is the cgroup's limit in CPUs.
pub(super) fn default_shards(topology: &Topology, quota: Option<usize>, embedded: bool) -> u16 {
    let cores = topology.local_cores().count();
    let unreserved = cores.saturating_sub(system_cores(cores) + engine_cores(cores, embedded));
    // The slowest shard limits the others, and the engine needs a fast core too.
    let fast = topology.local_cores().filter(|core| !core.is_slow).count().saturating_sub(1);
    let within_quota =
        quota.map_or(usize::MAX, |quota| quota.saturating_sub(engine_cores(quota, embedded)));
    let shards = unreserved.min(fast).min(within_quota);
    u16::try_from(shards).map_or(SHARDS_MAX, |shards| shards.clamp(1, SHARDS_MAX))
}

/// Gives each shard a physical core, and uses SMT siblings only when the cores run out.
fn automatic_plan(shards: usize, topology: &Topology, embedded: bool) -> PinPlan {
    let cores = &topology.cores;
    let threads = cores.iter().map(|core| core.cpus.len()).max().unwrap_or(1);
    let nth_threads = |n: usize| cores.iter().filter_map(move |core| core.cpus.get(n).copied());
    let mut cpus: Vec<usize> = (0..threads).flat_map(nth_threads).take(shards).collect();
    cpus.sort_unstable();
    if shards >= cores.len() {
        return PinPlan::pinned(&cpus, remaining_cpus(&cpus, topology), "automatic");
    }
    let local = topology.local_cores().count();
    let needed = engine_cores(local, embedded);
    let mut engine: Vec<&Core> = cores[shards..].iter().collect();
    if engine.iter().filter(|core| core.is_local).count() >= needed {
        engine.retain(|core| core.is_local);
    }
    engine.truncate(engine.len().saturating_sub(system_cores(local)).max(needed));
    PinPlan::pinned(&cpus, cpus_of(engine), "automatic")
}

/// Returns the CPUs of the cores that have no shard or, failing that, the shards' SMT siblings.
fn remaining_cpus(shard_cpus: &[usize], topology: &Topology) -> Vec<usize> {
    let is_free = |cpu: &usize| !shard_cpus.contains(cpu);
    let free = cpus_of(topology.cores.iter().filter(|core| core.cpus.iter().all(is_free)));
    if !free.is_empty() {
        return free;
    }
    cpus_of(&topology.cores).into_iter().filter(is_free).collect()
}

/// Returns a warning if `plan` pins several shards to one physical core.
pub(super) fn shared_core_warning(plan: &PinPlan, topology: &Topology) -> Option<String> {
    let pinned = || plan.pins.iter().flatten().copied();
    let is_shared =
        |&cpu: &usize| pinned().any(|other| other != cpu && topology.share_core(cpu, other));
    let mut shared: Vec<usize> = pinned().filter(is_shared).collect();
    shared.sort_unstable();
    (!shared.is_empty()).then(|| {
        format!(
            "the shards on CPU {} share physical cores and slow each other down; lower \
             QUEEN_SHARDS, or list one CPU per core in QUEEN_PIN (see `queen cpus --all`)",
            cpu_list(&shared)
        )
    })
}

/// Returns a warning if shards that never sleep would take CPU time from other threads.
pub(super) fn polling_warning(plan: &PinPlan, quota: Option<usize>) -> Option<String> {
    let (problem, remedy) = if quota.is_some() {
        ("polling uses up the cgroup CPU quota", "remove the quota")
    } else if plan.pins.contains(&None) {
        ("the shards are not pinned and may share CPUs", "give each its own CPU in QUEEN_PIN")
    } else if plan.engine_cpus.is_empty() {
        ("the shards leave no CPU for the other threads", "lower QUEEN_SHARDS")
    } else {
        return None;
    };
    Some(format!(
        "QUEEN_SPIN_US is always, but {problem}, which raises latency; {remedy}, or unset \
         QUEEN_SPIN_US"
    ))
}

/// Returns a warning if there are cores that `isolcpus` has isolated and no CPU in `used` belongs
/// to. The scheduler never moves a thread there.
pub(super) fn isolation_warning(used: &[usize], host: &Host<'_>) -> Option<String> {
    let isolated = host.cpus_that_are("isolated");
    if isolated.is_empty() {
        return None;
    }
    let topology = Topology::read(&union(&isolated, used), host.read_file);
    let is_unused = |core: &&Core| !core.cpus.iter().any(|cpu| used.contains(cpu));
    let unused = cpus_of(topology.cores.iter().filter(is_unused));
    if unused.is_empty() {
        return None;
    }
    let is_isolated = |cpu: &usize| isolated.contains(cpu);
    let first_threads = topology.cores.iter().map(|core| core.cpus[0]).filter(is_isolated);
    let mut shards = Vec::from_iter(first_threads.take(SHARDS_MAX.into()));
    shards.sort_unstable();
    let allowed = host.allowed_cpus();
    let is_allowed = shards.iter().all(|cpu| allowed.contains(cpu));
    Some(format!(
        "isolated CPU {} will stay idle; to run shards there, {}set QUEEN_SHARDS={} and QUEEN_PIN={}",
        cpu_list(&unused),
        if is_allowed { String::new() } else { format!("{CPUSET_REMEDY}, and ") },
        shards.len(),
        cpu_list(&shards),
    ))
}

/// Assigns CPUs to the shards and the engine. `pin` must pass [`validate`].
pub(super) fn plan(pin: &Pin, shards: u16, topology: &Topology, embedded: bool) -> PinPlan {
    let shards = usize::from(shards);
    let usable_cpus = cpus_of(&topology.cores);
    assert!(shards > 0);
    match pin {
        Pin::Off => PinPlan::unpinned(shards, "QUEEN_PIN is off"),
        Pin::Auto if shards < usable_cpus.len() || shards == 1 => {
            automatic_plan(shards, topology, embedded)
        }
        Pin::Auto => {
            let reason = format!(
                "{} and the engine do not fit on the usable CPUs ({})",
                pluralize(shards, "shard"),
                cpu_list(&usable_cpus),
            );
            PinPlan::unpinned(shards, &reason)
        }
        Pin::List(listed) => {
            assert!(listed.len() >= shards, "the CPU list was not validated");
            let (cpus, remaining) = listed.split_at(shards);
            let mut engine_cpus = remaining.to_vec();
            engine_cpus.sort_unstable();
            if remaining.is_empty() {
                engine_cpus = remaining_cpus(cpus, topology);
            }
            PinPlan::pinned(cpus, engine_cpus, "from QUEEN_PIN")
        }
    }
}

/// Returns the errors in a CPU list, each to be prefixed with the setting's name. The length is
/// checked only if `shards` is known.
pub(super) fn validate(pin: &Pin, shards: Option<u16>, host: &Host<'_>) -> Vec<String> {
    let Pin::List(cpus) = pin else {
        return Vec::new();
    };
    let mut sorted = cpus.clone();
    sorted.sort_unstable();
    let mut repeated: Vec<usize> =
        sorted.windows(2).filter(|pair| pair[0] == pair[1]).map(|pair| pair[0]).collect();
    repeated.dedup();
    sorted.dedup();
    let distinct = sorted.len();
    let allowed = host.allowed_cpus();
    let online = host.cpus_that_are("online");
    sorted.retain(|cpu| !allowed.contains(cpu));
    let (forbidden, absent): (Vec<_>, Vec<_>) = sorted.iter().partition(|cpu| online.contains(cpu));
    let usable = cpu_list(&allowed);
    let mut errors = Vec::new();
    if !forbidden.is_empty() {
        errors.push(format!(
            "lists CPU {}, but the cpuset allows only {usable}; {CPUSET_REMEDY}, or change the list",
            cpu_list(&forbidden)
        ));
    }
    if !absent.is_empty() {
        errors.push(format!("lists unavailable CPU {}; usable CPUs: {usable}", cpu_list(&absent)));
    }
    if !repeated.is_empty() {
        errors.push(format!(
            "lists CPU {} more than once; usable CPUs: {usable}",
            cpu_list(&repeated)
        ));
    }
    if let Some(shards) = shards.map(usize::from).filter(|shards| distinct < *shards) {
        errors.push(format!(
            "lists {} for {} (QUEEN_SHARDS); usable CPUs: {usable}",
            pluralize(distinct, "CPU"),
            pluralize(shards, "shard"),
        ));
    }
    errors
}

fn pluralize(count: usize, noun: &str) -> String {
    let plural = if count == 1 { "" } else { "s" };
    format!("{count} {noun}{plural}")
}

/// Formats CPUs in order, collapsing consecutive numbers into ranges: `0,2-5`.
pub(super) fn cpu_list(cpus: &[usize]) -> String {
    let runs = cpus.chunk_by(|cpu, next| cpu + 1 == *next);
    let texts: Vec<String> = runs
        .map(|run| match run {
            [cpu] => cpu.to_string(),
            [first, .., last] => format!("{first}-{last}"),
            [] => unreachable!("chunks are non-empty"),
        })
        .collect();
    texts.join(",")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn plan(pin: &Pin, shards: u16, usable_cpus: &[usize]) -> PinPlan {
        super::plan(pin, shards, &Topology::read(usable_cpus, &|_| None), false)
    }

    fn validate(pin: &Pin, shards: Option<u16>, usable_cpus: &[usize]) -> Vec<String> {
        super::validate(pin, shards, &Host { usable_cpus, ..Host::default() })
    }

    fn list(cpus: &[usize]) -> Pin {
        Pin::List(cpus.to_vec())
    }

    #[test]
    fn parses_cpu_lists() {
        assert_eq!(Pin::parse("auto"), Some(Pin::Auto));
        assert_eq!(Pin::parse("OFF"), Some(Pin::Off));
        for (text, cpus) in [
            ("0", &[0][..]),
            ("0,2-5", &[0, 2, 3, 4, 5]),
            ("3-3", &[3]),
            ("5, 1 - 2 ,0", &[5, 1, 2, 0]),
            ("1,1", &[1, 1]),
            ("65535", &[65_535]),
        ] {
            assert_eq!(Pin::parse(text), Some(list(cpus)), "{text}");
        }
        for text in [
            "", "on", "0,", ",0", "0,,1", "5-2", "-1", "1-", "0-1-2", "+1", "0x1", "0;1", "65536",
            "auto,0",
        ] {
            assert_eq!(Pin::parse(text), None, "{text:?}");
        }
    }

    #[test]
    fn default_shards_reserve_cpus() {
        let cpus: Vec<usize> = (0..200).collect();
        for (usable, external, embedded) in [
            (1, 1, 1),
            (2, 1, 1),
            (3, 2, 2),
            (4, 3, 2),
            (8, 6, 5),
            (32, 24, 24),
            (64, 52, 52),
            (200, 62, 62),
        ] {
            let topology = Topology::read(&cpus[..usable], &|_| None);
            assert_eq!(default_shards(&topology, None, false), external, "{usable}");
            assert_eq!(default_shards(&topology, None, true), embedded, "{usable}");
        }
    }

    #[test]
    fn auto_needs_a_spare_cpu() {
        let fits = plan(&Pin::Auto, 3, &[1, 4, 5, 7, 8]);
        assert_eq!(fits.pins, [Some(5), Some(7), Some(8)]);
        assert_eq!(fits.engine_cpus, [1, 4]);
        assert_eq!(
            fits.summary,
            "3 shards pinned to CPU 5,7-8 (automatic); the engine gets CPU 1,4"
        );
        for (shards, usable) in [(4, &[1, 4, 5, 7][..]), (2, &[3]), (63, &[0, 1])] {
            let full = plan(&Pin::Auto, shards, usable);
            assert_eq!(full.pins, vec![None; usize::from(shards)]);
            assert!(full.engine_cpus.is_empty());
            assert!(full.summary.contains("do not fit"), "{}", full.summary);
            assert!(full.summary.contains(&cpu_list(usable)), "{}", full.summary);
        }
    }

    #[test]
    fn off_pins_nothing() {
        let off = plan(&Pin::Off, 2, &[0, 1, 2, 3]);
        assert_eq!(off.pins, [None, None]);
        assert!(off.engine_cpus.is_empty());
        assert!(off.summary.contains("QUEEN_PIN is off"), "{}", off.summary);
    }

    #[test]
    fn list_pins_in_order() {
        let usable = [0, 1, 2, 3];
        let all = list(&[3, 0, 1, 2]);
        assert!(validate(&all, Some(4), &usable).is_empty());
        let all_cpus = plan(&all, 4, &usable);
        assert_eq!(all_cpus.pins, [Some(3), Some(0), Some(1), Some(2)]);
        assert!(all_cpus.engine_cpus.is_empty());
        assert!(all_cpus.summary.ends_with("the engine, which is not pinned"));
        let shorter = plan(&list(&[3, 0]), 2, &usable);
        assert_eq!(shorter.engine_cpus, [1, 2], "unlisted CPUs");
        let longer = plan(&list(&[3, 0, 2]), 2, &usable);
        assert_eq!(longer.pins, [Some(3), Some(0)]);
        assert_eq!(longer.engine_cpus, [2], "rest of the list");
        assert_eq!(
            longer.summary,
            "2 shards pinned to CPU 3,0 (from QUEEN_PIN); the engine gets CPU 2"
        );
    }

    #[test]
    fn errors_list_usable_cpus() {
        let found = validate(&list(&[0, 7, 8, 2, 0, 2, 2]), Some(5), &[0, 1, 2]);
        assert_eq!(
            found,
            [
                "lists unavailable CPU 7-8; usable CPUs: 0-2",
                "lists CPU 0,2 more than once; usable CPUs: 0-2",
                "lists 4 CPUs for 5 shards (QUEEN_SHARDS); usable CPUs: 0-2",
            ]
        );
        assert!(validate(&list(&[1]), None, &[0, 1]).is_empty());
        assert!(validate(&Pin::Auto, Some(63), &[0]).is_empty());
        assert!(validate(&Pin::Off, Some(63), &[0]).is_empty());
    }
}

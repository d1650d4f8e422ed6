//! Chooses the number of shards (event loop threads), and assigns CPUs to them and to the engine
//! (the thread that runs durable queues). Makes no system calls.

use queen_types::limits::SHARDS_MAX;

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
        Some(Pin::List(cpus))
    }
}

/// `u16` covers any real machine and limits the size of an expanded range.
fn cpu_number(text: &str) -> Option<u16> {
    let text = text.trim();
    // `parse` alone would accept a leading plus sign.
    let digits = text.bytes().all(|byte| byte.is_ascii_digit());
    digits.then(|| text.parse().ok()).flatten()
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

/// Returns one shard per CPU, after reserving one CPU for the engine and, given at least four,
/// another for embedded PostgreSQL.
pub(super) fn default_shards(usable_cpus: &[usize], embedded: bool) -> u16 {
    let usable = usable_cpus.len();
    let reserved = if embedded && usable >= 4 { 2 } else { 1 };
    let shards = usable.saturating_sub(reserved);
    u16::try_from(shards).map_or(SHARDS_MAX, |shards| shards.clamp(1, SHARDS_MAX))
}

/// Assigns one CPU to each shard and the remainder to the engine. `pin` must pass [`validate`].
pub(super) fn plan(pin: &Pin, shards: u16, usable_cpus: &[usize]) -> PinPlan {
    let shards = usize::from(shards);
    let usable = usable_cpus.len();
    assert!(shards > 0);
    match pin {
        Pin::Off => PinPlan::unpinned(shards, "QUEEN_PIN is off"),
        Pin::Auto if shards < usable || shards == 1 => {
            let (cpus, remaining) = usable_cpus.split_at(shards);
            PinPlan::pinned(cpus, remaining.to_vec(), "automatic")
        }
        Pin::Auto => {
            let reason = format!(
                "{} and the engine do not fit on the usable CPUs ({})",
                pluralize(shards, "shard"),
                cpu_list(usable_cpus),
            );
            PinPlan::unpinned(shards, &reason)
        }
        Pin::List(listed) => {
            assert!(listed.len() >= shards, "the CPU list was not validated");
            let (cpus, remaining) = listed.split_at(shards);
            let mut engine_cpus = remaining.to_vec();
            engine_cpus.sort_unstable();
            if remaining.is_empty() {
                let unlisted = usable_cpus.iter().filter(|cpu| !listed.contains(cpu));
                engine_cpus.extend(unlisted);
            }
            PinPlan::pinned(cpus, engine_cpus, "from QUEEN_PIN")
        }
    }
}

/// Returns the errors in a CPU list, each to be prefixed with the setting's name. The length is
/// checked only if `shards` is known.
pub(super) fn validate(pin: &Pin, shards: Option<u16>, usable_cpus: &[usize]) -> Vec<String> {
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
    sorted.retain(|cpu| !usable_cpus.contains(cpu));
    let usable = cpu_list(usable_cpus);
    let mut errors = Vec::new();
    if !sorted.is_empty() {
        errors.push(format!("lists unavailable CPU {}; usable CPUs: {usable}", cpu_list(&sorted)));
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
fn cpu_list(cpus: &[usize]) -> String {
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
            (8, 7, 6),
            (63, 62, 61),
            (64, 62, 62),
            (200, 62, 62),
        ] {
            assert_eq!(default_shards(&cpus[..usable], false), external, "{usable}");
            assert_eq!(default_shards(&cpus[..usable], true), embedded, "{usable}");
        }
    }

    #[test]
    fn auto_needs_a_spare_cpu() {
        let fits = plan(&Pin::Auto, 3, &[1, 4, 5, 7, 8]);
        assert_eq!(fits.pins, [Some(1), Some(4), Some(5)]);
        assert_eq!(fits.engine_cpus, [7, 8]);
        assert_eq!(
            fits.summary,
            "3 shards pinned to CPU 1,4-5 (automatic); the engine gets CPU 7-8"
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

//! Divides the physical cores between a broker and a load generator, for `queen cpus`.

use std::fmt;

use super::Host;
use super::pinning::{self, Pin, cpu_list};
use super::topology::{Topology, cpus_of, union};

/// The CPUs of a broker with embedded PostgreSQL, and of its load. Displays as shell assignments.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CpuDivision {
    pub(super) shards: Vec<usize>,
    /// Empty if no CPU is left for the engine.
    pub(super) engine: Vec<usize>,
    /// The shards, the engine and their SMT siblings.
    pub(super) broker: Vec<usize>,
    /// Empty if the broker is alone.
    pub(super) load: Vec<usize>,
}

impl CpuDivision {
    /// The assignment that `QUEEN_PIN=auto` makes.
    ///
    /// # Errors
    /// The shards do not fit. The message is for the user.
    pub fn broker_alone(host: &Host<'_>, shards: Option<u16>) -> Result<CpuDivision, String> {
        let topology = host.topology();
        let count = shards.unwrap_or(pinning::default_shards(&topology, host.cpu_quota(), true));
        let plan = pinning::plan(&Pin::Auto, count, &topology, true);
        let Some(shards) = plan.pins.into_iter().collect::<Option<Vec<usize>>>() else {
            return Err(format!("{}; lower --shards", plan.summary));
        };
        let engine = plan.engine_cpus;
        let is_used = |cpu: &usize| shards.contains(cpu) || engine.contains(cpu);
        let broker = cpus_of(topology.cores.iter().filter(|core| core.cpus.iter().any(is_used)));
        Ok(CpuDivision { shards, engine, broker, load: Vec::new() })
    }

    /// Gives the broker about half of the cores, or as many as `shards` need, and the load the
    /// rest. They share a core only if there is no other.
    ///
    /// # Errors
    /// The shards leave no core for the load. The message is for the user.
    pub fn with_load(host: &Host<'_>, shards: Option<u16>) -> Result<CpuDivision, String> {
        let topology = host.topology();
        let cores = &topology.cores;
        let engine_cores = pinning::engine_cores(cores.len() / 2, true);
        let default = usize::from(pinning::default_shards(&topology, host.cpu_quota(), true));
        let default = default.min((cores.len() / 2).saturating_sub(engine_cores)).max(1);
        let count = shards.map_or(default, usize::from);
        if count == 1 && cores.len() == 1 {
            return Ok(CpuDivision::on_one_core(&topology));
        }
        if count >= cores.len() {
            return Err(format!(
                "{count} shards leave no physical core for the load (usable cores: {}); \
                 lower --shards",
                cores.len()
            ));
        }
        let (broker, load) = cores.split_at((count + engine_cores).min(cores.len() - 1));
        let mut shards: Vec<usize> = broker[..count].iter().map(|core| core.cpus[0]).collect();
        shards.sort_unstable();
        let engine = cpus_of(&broker[count..]);
        Ok(CpuDivision { shards, engine, broker: cpus_of(broker), load: cpus_of(load) })
    }

    /// Names the isolated CPUs of `host` that this division leaves idle, and the remedy.
    pub fn isolation_warning(&self, host: &Host<'_>) -> Option<String> {
        pinning::isolation_warning(&union(&self.broker, &self.load), host)
    }

    fn on_one_core(topology: &Topology) -> CpuDivision {
        let cpus = &topology.cores[0].cpus;
        let load = if cpus.len() > 1 { cpus[1..].to_vec() } else { cpus.clone() };
        CpuDivision { shards: vec![cpus[0]], engine: Vec::new(), broker: vec![cpus[0]], load }
    }
}

impl fmt::Display for CpuDivision {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let shards = cpu_list(&self.shards);
        let engine = cpu_list(&self.engine);
        let separator = if engine.is_empty() { "" } else { "," };
        writeln!(f, "shard_count={}", self.shards.len())?;
        writeln!(f, "shards={shards}")?;
        writeln!(f, "engine={engine}")?;
        writeln!(f, "pin={shards}{separator}{engine}")?;
        write!(f, "broker={}", cpu_list(&self.broker))?;
        if !self.load.is_empty() {
            write!(f, "\nload={}\nload_threads={}", cpu_list(&self.load), self.load.len())?;
        }
        Ok(())
    }
}

//! The values of the services for Prometheus. A service keeps its name for as long as it is known, so
//! that no counter decreases.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::ServiceTable;
use super::rules::ServiceProblem;
use crate::monitoring::activity::attention_item::{Kind, Severity};
use queen_ephemeral::registry::QueueRegistry;
use queen_messaging::types::{OTHER_SERVICES, ServiceLoad, ServiceReport};
use queen_metrics::CallStats;
use queen_types::TenantId;
use queen_types::limits::QUEUE_SERIES_MAX;

/// Names that nobody serves get a series only while fewer than this many have one. If only end
/// users call them, they also need a problem.
const UNSERVED_SERIES_MAX: usize = QUEUE_SERIES_MAX / 2;

#[derive(Clone, Debug, Default)]
pub(in crate::monitoring) struct ServiceSeries {
    pub(in crate::monitoring) named: BTreeMap<(TenantId, Arc<str>), ServiceValues>,
    /// The services that are not in `named`.
    pub(in crate::monitoring) others: ServiceValues,
    pub(in crate::monitoring) total: ServiceValues,
}

/// The values of one service, or of several combined.
#[derive(Clone, Debug, Default)]
pub(in crate::monitoring) struct ServiceValues {
    pub(in crate::monitoring) calls: CallStats,
    pub(in crate::monitoring) load: ServiceLoad,
    problems: BTreeMap<(Kind, Severity), u64>,
}

impl ServiceValues {
    /// The kind and the severity of each problem, and the number of services that have it.
    pub(in crate::monitoring) fn problems(&self) -> impl Iterator<Item = (String, String, u64)> {
        let name = |value: serde_json::Value| value.as_str().unwrap_or_default().to_owned();
        self.problems.iter().map(move |((kind, severity), &count)| {
            (name(serde_json::json!(kind)), name(serde_json::json!(severity)), count)
        })
    }
}

impl ServiceSeries {
    pub(super) fn count(&mut self, report: &ServiceReport) {
        let key = (report.tenant, Arc::clone(&report.name));
        let is_served = super::service::is_served(report);
        let series_max = match (is_served, report.calls.is_only_from_users) {
            (true, _) => QUEUE_SERIES_MAX,
            (false, false) => UNSERVED_SERIES_MAX,
            (false, true) => 0,
        };
        let has_room = self.named.len() < series_max;
        let is_named =
            &*report.name != OTHER_SERVICES && (has_room || self.named.contains_key(&key));
        let values = if is_named { self.named.entry(key).or_default() } else { &mut self.others };
        values.calls += &report.calls.stats;
        self.total.calls += &report.calls.stats;
    }

    /// Takes the current values from `table`, and drops the services that it has forgotten.
    pub(super) fn follow(&mut self, table: &ServiceTable, registry: &QueueRegistry) {
        self.named.retain(|(tenant, name), _| table.contains(*tenant, name));
        for values in self.named.values_mut().chain([&mut self.others, &mut self.total]) {
            values.load = ServiceLoad::default();
            values.problems.clear();
        }
        for &tenant in table.tenants.keys() {
            for (name, service) in table.owned(tenant, registry) {
                let key = (tenant, Arc::clone(name));
                let rank = ServiceProblem::of(service).map(|problem| problem.rank());
                if rank.is_some()
                    && &**name != OTHER_SERVICES
                    && self.named.len() < UNSERVED_SERIES_MAX
                {
                    self.named.entry(key.clone()).or_default();
                }
                let own = self.named.get_mut(&key).unwrap_or(&mut self.others);
                for values in [own, &mut self.total] {
                    values.load += service.load;
                    if let Some((severity, kind, _)) = rank {
                        *values.problems.entry((kind, severity)).or_default() += 1;
                    }
                }
            }
        }
    }
}

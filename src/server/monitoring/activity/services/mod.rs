//! The statistics of the services whose queues this broker owns.
//!
//! Shards report the calls of each service. Once per second, `sampler` adds the reports to a
//! [`ServiceTable`], from which `listing` and `rules` read, and takes the [`ServiceSeries`] for Prometheus.

pub(crate) mod listing;
pub(super) mod rules;
mod series;
mod service;

pub(in crate::monitoring) use series::{ServiceSeries, ServiceValues};

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use crate::monitoring::{Monitor, Sources};
use queen_ephemeral::registry::QueueRegistry;
use queen_messaging::types::{OTHER_SERVICES, ServiceLoad, ServiceReport};
use queen_metrics::{Durations, lock, unix_now_us};
use queen_types::TenantId;
use rules::ServiceProblem;
use service::{CallHistory, ServiceActivity};

const SERVICES_MAX: usize = 10_000;
const TENANT_SERVICES_MAX: usize = 2_000;
/// Any caller can make up such names, so they must not displace the others. End users may add
/// names only to the first half.
const TENANT_UNSERVED_MAX: usize = 200;
const HISTORIES_MAX: usize = 500;
const TENANT_HISTORIES_MAX: usize = 100;

#[derive(Debug, Default)]
pub(in crate::monitoring) struct ServiceTable {
    time_us: i64,
    tenants: HashMap<TenantId, TenantServices>,
    services: usize,
    histories: usize,
}

#[derive(Debug, Default)]
struct TenantServices {
    by_name: BTreeMap<Arc<str>, ServiceActivity>,
    unserved: usize,
    histories: usize,
    /// Of all its services. `None` if too many tenants have one.
    history: Option<Box<CallHistory>>,
}

impl ServiceTable {
    /// The services of a tenant, without those that were deleted or have moved to another broker.
    fn owned(
        &self,
        tenant: TenantId,
        registry: &QueueRegistry,
    ) -> impl Iterator<Item = (&Arc<str>, &ServiceActivity)> {
        let services = self.tenants.get(&tenant).into_iter().flat_map(|it| &it.by_name);
        services.filter(move |(name, service)| {
            &***name == OTHER_SERVICES
                || (registry.owns(tenant, name) && !is_deleted(tenant, name, service, registry))
        })
    }

    /// A service that still has workers continues with a new queue, so it is kept.
    fn forget_deleted(&mut self, registry: &QueueRegistry) {
        for (&tenant, services) in &mut self.tenants {
            services.by_name.retain(|name, service| {
                service.load != ServiceLoad::default()
                    || !is_deleted(tenant, name, service, registry)
            });
        }
    }

    pub(super) fn was_served(&self, tenant: TenantId, name: &str) -> bool {
        let service = self.tenants.get(&tenant).and_then(|services| services.by_name.get(name));
        service.is_some_and(|service| service.was_served)
    }

    /// Whether a service of the tenant may lack statistics of its own, because of the limits.
    fn is_capped(&self, tenant: TenantId) -> bool {
        let count = self.tenants.get(&tenant).map_or(0, |services| services.by_name.len());
        self.services >= SERVICES_MAX
            || count >= TENANT_SERVICES_MAX
            || self.contains(tenant, OTHER_SERVICES)
    }

    fn contains(&self, tenant: TenantId, name: &str) -> bool {
        self.tenants.get(&tenant).is_some_and(|services| services.by_name.contains_key(name))
    }

    /// The services of a tenant that need attention.
    pub(super) fn problems(
        &self,
        tenant: TenantId,
        registry: &QueueRegistry,
    ) -> BTreeMap<Arc<str>, ServiceProblem> {
        let services = self.owned(tenant, registry);
        services
            .filter_map(|(name, it)| Some((Arc::clone(name), ServiceProblem::of(it)?)))
            .collect()
    }

    fn add(&mut self, mut report: ServiceReport) {
        let has_history_room = self.tenants.len() < HISTORIES_MAX;
        let tenant = self.tenants.entry(report.tenant).or_insert_with(|| TenantServices {
            history: has_history_room.then(Box::default),
            ..TenantServices::default()
        });
        let is_served = service::is_served(&report);
        if !tenant.by_name.contains_key(&report.name) {
            let divisor = if report.calls.is_only_from_users { 2 } else { 1 };
            let has_room = self.services < SERVICES_MAX
                && tenant.by_name.len() < TENANT_SERVICES_MAX
                && (is_served || tenant.unserved < TENANT_UNSERVED_MAX / divisor);
            if has_room {
                self.services += 1;
                tenant.unserved += usize::from(!is_served);
            } else {
                (report.name, report.state) = (OTHER_SERVICES.into(), None);
                report.is_declared = false;
            }
        }
        let service = tenant.by_name.entry(Arc::clone(&report.name));
        let service = service.or_insert_with(|| ServiceActivity::new(self.time_us));
        if is_served
            && service.history.is_none()
            && self.histories < HISTORIES_MAX
            && tenant.histories < TENANT_HISTORIES_MAX
        {
            service.history = Some(Box::default());
            self.histories += 1;
            tenant.histories += 1;
        }
        if let Some(history) = &mut tenant.history {
            // The durations of different services are not comparable.
            history.add(self.time_us, &report.calls.stats.outcomes, &Durations::default());
        }
        service.add(self.time_us, report);
    }

    /// Ends the steps that are due, and forgets the services that are gone.
    fn advance(&mut self, time_us: i64) {
        (self.time_us, self.services, self.histories) = (time_us, 0, 0);
        self.tenants.retain(|_, tenant| {
            tenant.by_name.retain(|_, service| service.advance(time_us));
            let services = tenant.by_name.values();
            tenant.unserved = services.clone().filter(|service| !service.was_served).count();
            tenant.histories = services.filter(|service| service.history.is_some()).count();
            self.services += tenant.by_name.len();
            self.histories += tenant.histories;
            !tenant.by_name.is_empty()
                || tenant.history.as_ref().is_some_and(|it| it.has_points(time_us))
        });
    }
}

/// An undeclared queue also disappears when it is idle, which must not hide a lack of workers.
fn is_deleted(
    tenant: TenantId,
    name: &str,
    service: &ServiceActivity,
    registry: &QueueRegistry,
) -> bool {
    service.is_declared && registry.peek(tenant, name).is_none() && registry.owns(tenant, name)
}

pub(crate) fn sampler(monitor: &Monitor, sources: &Sources) -> impl FnMut() {
    let mut series = ServiceSeries::default();
    lock(&monitor.services).advance(unix_now_us());
    move || {
        let reports = sources.messaging.take_service_reports();
        let mut table = lock(&monitor.services);
        for report in reports {
            series.count(&report);
            table.add(report);
        }
        table.forget_deleted(&sources.registry);
        table.advance(unix_now_us());
        series.follow(&table, &sources.registry);
        drop(table);
        monitor.service_series.store(Arc::new(series.clone()));
    }
}

#[cfg(test)]
mod tests {
    use queen_messaging::types::RecentCalls;
    use queen_metrics::CallOutcome;

    use super::*;

    pub(super) fn report(
        name: &str,
        workers: u64,
        outcomes: &[(CallOutcome, u64)],
    ) -> ServiceReport {
        let mut calls = RecentCalls::default();
        outcomes.iter().for_each(|&(outcome, count)| calls.stats.outcomes[outcome] = count);
        let state = Some((ServiceLoad { workers, ..ServiceLoad::default() }, Vec::new()));
        ServiceReport {
            tenant: TenantId::DEFAULT,
            name: name.into(),
            calls,
            state,
            oldest_calls: Vec::new(),
            is_declared: false,
        }
    }

    #[test]
    fn made_up_names_are_bounded_and_displace_no_service() {
        let mut table = ServiceTable::default();
        for number in 0..1_000 {
            table.add(report(&number.to_string(), 0, &[(CallOutcome::NoResponders, 1)]));
        }
        table.add(report("real", 1, &[]));
        let services = &table.tenants[&TenantId::DEFAULT].by_name;
        assert_eq!(services.len(), TENANT_UNSERVED_MAX + 2);
        assert_eq!(services[OTHER_SERVICES].totals.total(), 800);
        table.advance(599_000_000);
        assert_eq!(table.services, TENANT_UNSERVED_MAX + 2);
        table.advance(601_000_000);
        assert_eq!(
            Vec::from_iter(table.tenants[&TenantId::DEFAULT].by_name.keys().map(|name| &**name)),
            ["real"]
        );
    }
}

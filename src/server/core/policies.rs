//! Serves the routes for policies (queue options applied by name pattern) and grants (tenant
//! quotas). Changes go to the catalog thread, which stores them in PostgreSQL. `request::execute`
//! calls this, and the reply of the catalog arrives through `durable`.

use std::sync::Arc;

use super::{Response, ShardCore, Submission};
use queen_catalog::api::{PolicyRequest, change_response, read_response};
use queen_catalog::{CatalogOp, GrantOp};
use queen_ephemeral::registry::OptionRules;
use queen_types::{MonoTime, RequestError, RequestId, TenantId};

impl ShardCore {
    /// Reads or changes a tenant's policies. Without a database, they are kept in memory.
    pub(crate) fn policies(
        &mut self,
        now: MonoTime,
        request_id: RequestId,
        tenant: TenantId,
        request: PolicyRequest,
    ) -> Result<Submission<Response<'static>>, RequestError> {
        let ready = |response| Submission::Ready(Response::Json(response));
        match (request, &self.engine) {
            (PolicyRequest::Read(_), Some(engine)) if !engine.is_catalog_loaded() => {
                Err(RequestError::DurableUnavailable {
                    reason: "policies are not loaded yet; retry when PostgreSQL is available"
                        .to_owned(),
                    outcome_unknown: false,
                })
            }
            (PolicyRequest::Read(name), _) => {
                read_response(self.registry.policies().of(tenant), name.as_deref()).map(ready)
            }
            (PolicyRequest::Change(change), Some(engine)) => engine
                .send_to_catalog(request_id, tenant, CatalogOp::Policy(change))
                .map(|()| Submission::Pending),
            (PolicyRequest::Change(change), None) => {
                // Fails if this tenant is new and would exceed the limit on tenants. The reference
                // keeps it registered until it has the policy.
                let _registered = self.registry.tenant(tenant)?;
                let mut outcome = Ok(false);
                self.registry.update_rules(|rules| {
                    let changed = change.apply(tenant, &rules.policies);
                    outcome = changed.as_ref().map(Option::is_some).map_err(Clone::clone);
                    let changed = changed.ok().flatten();
                    let policies = changed.map_or_else(|| Arc::clone(&rules.policies), Arc::new);
                    OptionRules { policies, ..rules.clone() }
                });
                self.run(|shard, effects| shard.rematch(now, tenant, effects));
                self.retry_missed(now);
                change_response(&change, outcome).map(ready)
            }
        }
    }

    /// Sends a grant request to the catalog, which replies to the client.
    pub(crate) fn grants(
        &self,
        request_id: RequestId,
        op: Box<GrantOp>,
    ) -> Result<(), RequestError> {
        let Some(engine) = &self.engine else {
            return Err(RequestError::DurableUnavailable {
                reason: "grants need PostgreSQL; start the broker with a database".to_owned(),
                outcome_unknown: false,
            });
        };
        engine.send_to_catalog(request_id, TenantId::DEFAULT, CatalogOp::Grants(op))
    }
}

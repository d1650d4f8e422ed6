-- Lets scans read the rows of one tenant without passing those of others.

-- The default tenant is left out, so that a broker without tenancy does not maintain these indexes.
-- Being partial, they also cannot be chosen for other statements by a plan made on an empty table.
CREATE INDEX timer_tenant_due ON queen.timer (tenant, due_us, message_id)
WHERE tenant <> '00000000-0000-0000-0000-000000000001';
CREATE INDEX kv_tenant_expiry ON queen.kv (tenant, expires_us)
WHERE tenant <> '00000000-0000-0000-0000-000000000001' AND expires_us IS NOT NULL;

DELETE FROM queen.tenant_usage WHERE tenant = ANY ($1::uuid[])

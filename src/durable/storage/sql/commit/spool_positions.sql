INSERT INTO queen.durable_spool (identity, stored)
SELECT unnest($1::uuid[]), unnest($2::bigint[])
ON CONFLICT (identity) DO UPDATE SET stored = excluded.stored, changed_at = now()

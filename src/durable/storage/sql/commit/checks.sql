INSERT INTO queen.expiry_check (kind, due_us, queue_id, subject, tenant, name)
SELECT * FROM unnest($1::integer[], $2::bigint[], $3::bigint[], $4::text[], $5::uuid[], $6::text[])
ON CONFLICT DO NOTHING

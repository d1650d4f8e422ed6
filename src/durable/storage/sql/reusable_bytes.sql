-- Estimates the space that deleted rows have left inside the tables, from about 4,000 pages of each.
-- A fuller page may have no room for the next row, and the fillfactor keeps part of a page free.
SELECT coalesce(sum((page.free_bytes - 2048) * size.step), 0)::bigint
FROM pg_class AS owner
CROSS JOIN LATERAL unnest(ARRAY[owner.oid, nullif(owner.reltoastrelid, 0)]) AS relation (id)
CROSS JOIN LATERAL (
  SELECT bytes / 8192 AS pages, bytes / 8192 / 4000 + 1 AS step FROM pg_relation_size(relation.id) AS bytes
) AS size
CROSS JOIN LATERAL generate_series(0, size.pages - 1, size.step) AS block
CROSS JOIN LATERAL pg_temp.free_bytes(relation.id, block) AS page (free_bytes)
WHERE owner.relnamespace = 'queen'::regnamespace AND owner.relkind = 'r' AND page.free_bytes >= 5000

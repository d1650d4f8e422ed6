-- Estimates the space that deleted rows have left inside each table, from about 4,000 of its pages.
-- A fuller page may have no room for the next row, and the fillfactor keeps part of a page free.
SELECT owner.oid::regclass::text AS name, sum((8192 - page.free_bytes) * size.step)::bigint AS live_bytes,
  coalesce(sum((page.free_bytes - 2048) * size.step) FILTER (WHERE page.free_bytes >= 5000), 0)::bigint AS reusable_bytes
FROM pg_class AS owner
CROSS JOIN LATERAL unnest(ARRAY[owner.oid, nullif(owner.reltoastrelid, 0)]) AS relation (id)
CROSS JOIN LATERAL (
  SELECT bytes / 8192 AS pages, bytes / 8192 / 4000 + 1 AS step FROM pg_relation_size(relation.id) AS bytes
) AS size
CROSS JOIN LATERAL generate_series(0, size.pages - 1, size.step) AS block
CROSS JOIN LATERAL pg_temp.free_bytes(relation.id, block) AS page (free_bytes)
WHERE owner.relnamespace = 'queen'::regnamespace AND owner.relkind = 'r'
GROUP BY owner.oid

-- Up to $3 KV namespaces of tenant $1 after $2, each with its number of stored rows. $4 has the
-- permitted names (NULL: all).
SELECT namespace, count(*) FROM queen.kv WHERE tenant = $1 AND namespace > $2
  AND ($4::text[] IS NULL OR namespace LIKE ANY ($4::text[]))
GROUP BY namespace ORDER BY namespace LIMIT $3

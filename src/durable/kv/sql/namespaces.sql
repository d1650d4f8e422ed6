-- Up to $3 KV namespaces of tenant $1 after $2, each with its number of stored rows.
SELECT namespace, count(*) FROM queen.kv WHERE tenant = $1 AND namespace > $2
GROUP BY namespace ORDER BY namespace LIMIT $3

-- Up to $3 of a tenant's namespaces after $2, with their stored rows.
SELECT namespace, count(*) FROM queen.kv WHERE tenant = $1 AND namespace > $2
GROUP BY namespace ORDER BY namespace LIMIT $3

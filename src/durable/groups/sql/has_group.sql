-- Returns a row if queue $3 of tenant $1 has group $2, which may have yet to join it.
SELECT FROM queen.durable_group WHERE tenant = $1::uuid AND queue = $3::text AND name = $2::text
UNION ALL
SELECT FROM queen.absent_groups($1::uuid, $3::text) WHERE name = $2::text

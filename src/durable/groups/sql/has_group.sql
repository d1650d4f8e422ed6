-- Returns a row if queue $3 of tenant $1 has group $2.
SELECT FROM queen.durable_group WHERE tenant = $1::uuid AND queue = $3::text AND name = $2::text

DELETE FROM queen.durable_partition WHERE id = ANY ($1::bigint[])

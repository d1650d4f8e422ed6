SELECT FROM queen.durable_group WHERE tenant = $1 AND queue = $2 AND name = $3 AND conflation

-- Returns a row if group $3 of queue $2 conflates: it receives only a partition's newest message.
SELECT FROM queen.durable_group WHERE tenant = $1 AND queue = $2 AND name = $3 AND conflation

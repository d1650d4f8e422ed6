-- The offset of the last message that group $1 was given in partition $2, if it is not settled. The
-- ids must come from a statement that checked the tenant.
SELECT batch_end - 1 AS message_offset FROM queen.durable_cursor
WHERE group_id = $1::bigint AND partition_id = $2::bigint AND batch_end > committed

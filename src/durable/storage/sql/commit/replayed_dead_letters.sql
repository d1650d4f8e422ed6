DELETE FROM queen.dead_letter WHERE id = ANY ($1::bigint[])

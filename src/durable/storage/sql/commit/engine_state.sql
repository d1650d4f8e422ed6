UPDATE queen.engine_state SET
  next_id = coalesce($1::bigint, next_id),
  engine_us = coalesce($2::bigint, engine_us),
  database_us = CASE WHEN $2 IS NULL THEN database_us ELSE queen.unix_us(statement_timestamp()) END
WHERE log_group = queen.log_group()

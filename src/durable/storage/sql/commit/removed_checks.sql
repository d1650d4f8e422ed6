-- Deletes expiry checks. Each key is looked up separately, which avoids a join with the table.
DELETE FROM queen.expiry_check WHERE ctid = ANY (ARRAY(
  SELECT (
    SELECT ctid FROM queen.expiry_check
    WHERE log_group = queen.log_group() AND kind = id.k AND due_us = id.d AND queue_id = id.q AND subject = id.s
  )
  FROM unnest($1::integer[], $2::bigint[], $3::bigint[], $4::text[]) AS id (k, d, q, s)
))

-- Examines up to $9 keys with prefix $3 after key $4, in namespace $2 of tenant $1. Returns up to
-- $6 that are unexpired at time $5, one more if there is one, and the $9th key examined (is_last).
-- A row belongs to the page (is_taken) while the values before it total fewer than $7 bytes. If $8
-- is true, the values are omitted.
SELECT key, version, expires_us, updated_us, is_live, is_last, is_taken,
  CASE WHEN is_taken AND NOT $8 THEN value ELSE '' END AS value
FROM (
  SELECT *, is_live AND row_number() OVER earlier <= $6
    AND ($8 OR sum(octet_length(value)) OVER earlier - octet_length(value) < $7) AS is_taken
  FROM (
    SELECT * FROM (
      SELECT *, coalesce(expires_us > $5, true) AS is_live,
        row_number() OVER (ORDER BY key ROWS UNBOUNDED PRECEDING) = $9 AS is_last
      FROM queen.kv
      -- Keys have at most 512 bytes, so this bound is above every key with the prefix.
      WHERE tenant = $1 AND namespace = $2 AND key >= $3 AND key < $3 || repeat(chr(1114111), 129)
        AND key > $4
      ORDER BY key LIMIT $9::bigint
    ) AS examined
    WHERE is_live OR is_last ORDER BY key LIMIT $6::bigint + 1
  ) AS page
  WINDOW earlier AS (ORDER BY key ROWS UNBOUNDED PRECEDING)
) AS marked
ORDER BY key

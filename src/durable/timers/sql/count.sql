-- Counts the timers of queue $2 whose keys have the prefix $3. Keys have at most 512 bytes, so the
-- upper bound is above every such key.
SELECT count(*) FROM queen.timer
WHERE tenant = $1 AND queue = $2 AND key >= $3 AND key < $3 || repeat(chr(1114111), 129)

COMMENT ON TABLE queen.durable_segment IS
  'Packed messages, one row per partition and batch. Retention deletes from the oldest end. The '
  'last segment defines the tail offset, so only its hashes and payload are emptied.';

-- It is no longer called.
DROP FUNCTION queen.matching_dead_letters;

DROP FUNCTION queen.begin_term(text, bigint);

COMMENT ON COLUMN queen.engine_state.engine_us IS
  'Engine time at the last checkpoint, when the clock of the server showed database_us.';

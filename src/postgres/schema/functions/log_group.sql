-- The log group that this session works for. Brokers set it; other sessions get group 0.
CREATE OR REPLACE FUNCTION queen.log_group() RETURNS integer
LANGUAGE sql STABLE AS $$
  SELECT coalesce(nullif(current_setting('queen.log_group', true), '')::integer, 0)
$$;

-- Starts the transaction of one query. The settings are transaction-local, so they cannot leak to
-- other clients of a connection pooler.
BEGIN ISOLATION LEVEL READ COMMITTED, READ ONLY;
-- The work varies by orders of magnitude with the parameters, and planning is cheap in comparison.
SET LOCAL plan_cache_mode = force_custom_plan;
-- Index lookups are written explicitly (LATERAL ... OFFSET 0). All other joins combine whole result
-- sets and should be hash joins, whatever the planner's row estimates are.
SET LOCAL enable_seqscan = off;
SET LOCAL enable_bitmapscan = off;
SET LOCAL enable_nestloop = off;
SET LOCAL enable_mergejoin = off;
-- An embedded server with little memory has a lower value.
SELECT set_config('work_mem', coalesce(current_setting('queen.query_work_mem', true), '64MB'), true);
-- Disabled plan types inflate cost estimates, which would trigger JIT compilation.
SET LOCAL jit = off;
-- No partition is looked up twice, so memoization (PostgreSQL 14 and later) is pure overhead.
SELECT set_config('enable_memoize', 'off', true) WHERE current_setting('enable_memoize', true) IS NOT NULL;

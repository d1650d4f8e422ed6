-- Adds the function queen.pending_from.

-- Only brokers up to 0.6.0 call it.
DROP FUNCTION IF EXISTS queen.is_large_queue;

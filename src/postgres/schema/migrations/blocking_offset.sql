-- Adds the function queen.blocking_offset. From this version, queen.durable_partition.expired can list
-- a message that was republished while leased, which an older broker would republish again.

-- Each term advances the ids instead.
DROP FUNCTION IF EXISTS queen.advance_ids();

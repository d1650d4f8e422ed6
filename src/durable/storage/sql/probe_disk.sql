-- Fails unless the database's disk has 1 MB of free space. The rows exceed work_mem, so they go to
-- a temporary file, which needs no privilege and writes no WAL.
SET LOCAL work_mem = '64kB';
SET LOCAL temp_tablespaces = '';
SELECT count(*) FROM unnest(array_fill(repeat('x', 1000), ARRAY[1000]))

-- The catalog's revision, the highest revision of a purged tombstone, and the paused features.
SELECT revision, purged,
       ARRAY(SELECT name FROM queen.switch WHERE NOT enabled) AS paused
FROM queen.revision

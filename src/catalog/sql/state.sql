SELECT revision, purged,
       ARRAY(SELECT name FROM queen.switch WHERE NOT enabled) AS paused
FROM queen.revision

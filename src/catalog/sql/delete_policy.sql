DELETE FROM queen.policy WHERE tenant = $1 AND name = $2

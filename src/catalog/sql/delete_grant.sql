DELETE FROM queen.ephemeral_grant WHERE tenant = $1

-- The queues of tenant $1 on which group $2 is registered, whether or not they exist yet.
SELECT queue FROM queen.durable_group WHERE tenant = $1 AND name = $2

-- Sets the start position of group $2 of tenant $1 to time $3, in all queues. No cursor moves.
UPDATE queen.durable_group SET mode = 'from', from_us = $3 WHERE tenant = $1 AND name = $2
RETURNING id

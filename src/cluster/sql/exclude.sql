-- Marks broker $1 as excluded, so that it learns of that even if it reaches no other broker.
UPDATE queen.broker SET is_excluded = true WHERE number = $1
RETURNING set_config('synchronous_commit', 'off', true)

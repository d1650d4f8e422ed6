INSERT INTO queen.switch AS stored (name, enabled) VALUES ($1, $2)
ON CONFLICT (name) DO UPDATE SET enabled = excluded.enabled
WHERE stored.enabled <> excluded.enabled

-- Sets pause switch $1. An existing row is not rewritten if it already has this value.
INSERT INTO queen.switch AS stored (name, enabled) VALUES ($1, $2)
ON CONFLICT (name) DO UPDATE SET enabled = excluded.enabled
WHERE stored.enabled <> excluded.enabled

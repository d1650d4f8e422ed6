-- Admits an engine whose key has the fingerprint `own`, or NULL for no key. Returns no row if it may
-- proceed, and otherwise the reason. The stored key is replaced if there is none, or if it is `replaceable`.
--
-- An admitted session holds a shared lock until it ends, and a replacement needs the exclusive one.
-- All connected engines therefore have the stored key, and without one no queue is encrypted.
-- A second lock names the session's key, which shows the right one if the schema is recreated meanwhile.
CREATE OR REPLACE FUNCTION queen.use_encryption_key(own text, replaceable text[])
RETURNS TABLE (refusal text, detail text)
LANGUAGE plpgsql VOLATILE AS $$
DECLARE
  key_lock CONSTANT bigint := x'00717565656e0002'::bigint;
  own_lock CONSTANT bigint := ('x7175656b' || coalesce(own, '00000000'))::bit(64)::bigint;
  attempts integer := 0;
  is_alone boolean;
  stored text;
BEGIN
  LOOP
    is_alone := pg_try_advisory_xact_lock(key_lock);
    PERFORM pg_advisory_lock_shared(key_lock);
    IF NOT EXISTS (TABLE queen.encryption_key) THEN
      INSERT INTO queen.encryption_key (fingerprint)
      SELECT own FROM pg_locks JOIN pg_database ON pg_database.oid = pg_locks.database
      WHERE datname = current_database() AND locktype = 'advisory' AND objsubid = 1
        AND ((classid::bigint << 32) | objid::bigint) = own_lock
      LIMIT 1 ON CONFLICT DO NOTHING;
    END IF;
    SELECT fingerprint INTO stored FROM queen.encryption_key;
    IF FOUND AND stored IS NOT DISTINCT FROM own THEN
      PERFORM pg_advisory_lock_shared(own_lock);
      RETURN;
    END IF;
    PERFORM pg_advisory_unlock_shared(key_lock);
    IF stored IS NOT NULL AND stored <> ALL (replaceable) THEN
      RETURN QUERY SELECT 'other_key', stored;
      RETURN;
    END IF;
    EXIT WHEN is_alone;
    -- The session of a broker that has just stopped may not have ended yet.
    attempts := attempts + 1;
    IF attempts > 20 THEN
      RETURN QUERY SELECT 'in_use', '';
      RETURN;
    END IF;
    PERFORM pg_sleep(0.05);
  END LOOP;

  IF own IS NULL THEN
    RETURN QUERY SELECT 'encrypted_queue', name::text COLLATE "default" FROM queen.durable_queue
    WHERE options @> '{"encryption": true}' LIMIT 1;
    IF FOUND THEN
      RETURN;
    END IF;
  END IF;
  INSERT INTO queen.encryption_key (fingerprint) VALUES (own)
  ON CONFLICT (singleton) DO UPDATE SET fingerprint = excluded.fingerprint;
  PERFORM pg_advisory_lock_shared(key_lock), pg_advisory_lock_shared(own_lock);
END $$;

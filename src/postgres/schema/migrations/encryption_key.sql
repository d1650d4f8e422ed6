-- The first broker that connects inserts the row, after it has checked its key against stored payloads.
CREATE TABLE queen.encryption_key (
  singleton boolean PRIMARY KEY DEFAULT true CHECK (singleton),
  fingerprint text
);
COMMENT ON TABLE queen.encryption_key IS
  'The key that every broker must have; see queen.use_encryption_key. Do not edit.';
COMMENT ON COLUMN queen.encryption_key.fingerprint IS
  'As in the header of each encrypted payload, in hexadecimal. NULL if the cluster has no key.';

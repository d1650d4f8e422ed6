ALTER TABLE queen.schema_version ADD COLUMN oldest_release text;

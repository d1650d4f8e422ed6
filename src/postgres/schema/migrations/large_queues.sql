DROP FUNCTION queen.apply_retention(bigint, text, integer, integer);

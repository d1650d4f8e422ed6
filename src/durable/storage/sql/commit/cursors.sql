-- The rows for updated_cursors.sql and inserted_cursors.sql.
SELECT unnest($1::bigint[]) AS group_id, unnest($2::bigint[]) AS partition_id,
  unnest($3::bigint[]) AS committed, unnest($4::bigint[]) AS batch_end,
  unnest($5::bigint[]) AS lease_until_us, unnest($6::bigint[]) AS held_until_us,
  unnest($7::bigint[]) AS settled_us, unnest($8::bigint[]) AS settled_count,
  unnest($9::integer[]) AS retries, unnest($10::integer[]) AS attempts,
  unnest($11::uuid[]) AS lease_id, unnest($12::bigint[]) AS isolated_end,
  unnest($13::bigint[]) AS delivered_us, unnest($14::bigint[]) AS acked_us,
  unnest($15::integer[]) AS lease_s, unnest($16::text[]) AS last_error,
  unnest($17::integer[]) AS expired_leases, unnest($18::bytea[]) AS earlier_deliveries

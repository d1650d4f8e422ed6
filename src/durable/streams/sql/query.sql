-- The source queue of stream query $2, if the query belongs to tenant $1.
SELECT source_queue FROM queen.stream_query WHERE tenant = $1 AND id = $2

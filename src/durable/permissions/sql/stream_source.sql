-- The source queue of stream query $2 of tenant $1.
SELECT source_queue AS queue FROM queen.stream_query WHERE tenant = $1 AND name = $2

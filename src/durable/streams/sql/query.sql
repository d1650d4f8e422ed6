SELECT source_queue FROM queen.stream_query WHERE tenant = $1 AND id = $2

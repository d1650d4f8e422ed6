-- Lets a pop by namespace or task read the matching queues a page at a time.

DROP INDEX queen.durable_queue_namespace;
DROP INDEX queen.durable_queue_task;
CREATE INDEX durable_queue_namespace ON queen.durable_queue (tenant, namespace, task, name) WHERE namespace <> '';
CREATE INDEX durable_queue_task ON queen.durable_queue (tenant, task, name) WHERE task <> '';

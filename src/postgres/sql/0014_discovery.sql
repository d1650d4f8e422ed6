-- A group is registered queue by queue, when a pop finds one. One that begins behind the newest message and
-- discovers its queues would so miss the first messages of each that comes to be between two of its pops.

CREATE TABLE queen.durable_discovery (
  tenant uuid NOT NULL,
  group_name text COLLATE "C" NOT NULL,
  namespace text COLLATE "C" NOT NULL,
  task text COLLATE "C" NOT NULL,
  since_us bigint NOT NULL,
  excepted bigint[] NOT NULL DEFAULT '{}',
  PRIMARY KEY (tenant, group_name, namespace, task)
);

COMMENT ON TABLE queen.durable_discovery IS
  'Since when a group pops by a namespace and a task (empty: any): it takes younger queues from their beginning. Stays until the group is deleted, as its other rows do.';
COMMENT ON COLUMN queen.durable_discovery.excepted IS
  'Queues in which the group was deleted: there it begins anew, as any group does.';

-- Defines wrk's setup(), init() and done() for a scenario. They choose the queues, delete them
-- afterwards, and set the exit status.

package.path = debug.getinfo(1, "S").source:match("^@(.-)[^/]*$") .. "?.lua;" .. package.path

local broker = require("broker")
local checks = require("checks")
local ffi = require("ffi")
local wire = require("wire")

local scenario = { checks = checks, wire = wire }

-- A hash assigns queues to shards, so it takes many per shard to spread the load.
local queues_per_shard = 32

local function call_or_exit(action, ...)
  local is_ok, problem = pcall(action, ...)
  if not is_ok then
    io.stderr:write("error: ", tostring(problem), "\n")
    os.exit(1)
  end
end

-- A random prefix keeps a run apart from other runs and from the broker's own queues.
local function random_prefix()
  local file = assert(io.open("/dev/urandom", "rb"))
  local prefix = string.format("wrk-%02x%02x%02x%02x-", file:read(4):byte(1, 4))
  file:close()
  return prefix
end

-- Returns LOAD_QUEUES, or `default` if that is not set.
function scenario.requested_count(default)
  local count = os.getenv("LOAD_QUEUES") or tostring(default)
  if not count:find("^[1-9]%d*$") then
    error("LOAD_QUEUES must be a positive integer", 0)
  end
  return tonumber(count)
end

local function choose_queue_count(definition)
  local shards = broker.count_shards()
  local requested = scenario.requested_count(shards * queues_per_shard)
  local count = definition.queue_count or requested
  io.write(string.format("shards: %d, queues: %d\n", shards, count))
  return count
end

local function queue_names()
  local names = {}
  for name in queue_list:gmatch("[^, ]+") do
    table.insert(names, name)
  end
  return names
end

-- The launcher repeats SIGINT until wrk exits, which must not interrupt the deletion of the queues.
local function ignore_interrupts()
  local sigint, sig_ign = 2, 1
  ffi.cdef("intptr_t signal(int number, intptr_t handler);")
  ffi.C.signal(sigint, sig_ign)
end

local function prepare_queues(definition)
  local prefix, names = random_prefix(), {}
  for index = 1, choose_queue_count(definition) do
    names[index] = prefix .. index
  end
  queue_list = table.concat(names, ",")
  -- Deleting a queue that does not exist checks the token and changes nothing.
  broker.delete({ prefix .. "probe" })
  if definition.queue_options then
    broker.configure(names, definition.queue_options)
  end
end

local function find_services()
  queue_list = os.getenv("LOAD_SERVICES") or ""
  if #queue_names() == 0 then
    error("set LOAD_SERVICES to the names of echo services, or use loadtest/run.sh", 0)
  end
end

-- Returns a function that returns each item in turn. Threads start at different ones. Call it
-- from `init`.
function scenario.rotate(items)
  local position = thread_number * (queues_per_shard + 1)
  return function()
    position = position % #items + 1
    return items[position]
  end
end

-- Like `rotate`, with the item `build(queue)` for each queue.
function scenario.cycle(build)
  local items = {}
  for index, queue in ipairs(queue_names()) do
    items[index] = build(queue)
  end
  return scenario.rotate(items)
end

-- Returns wrk's request() for a `next_request` that keeps track of what it has sent. wrk calls
-- request() once in its first thread only to parse the result, which must not count as sent.
function scenario.requests(next_request)
  local is_first_call = true
  return function()
    if is_first_call then
      is_first_call = false
      if thread_number == 1 then
        return wrk.format()
      end
    end
    return next_request()
  end
end

-- `definition` has these fields:
--   calls_services whether the queues are those of LOAD_SERVICES, which are not deleted (optional)
--   init           called with the queue names once in each thread, before its first request
--   kinds          the kinds of valid response, each of which must occur
--   queue_count    a fixed number of queues (optional)
--   queue_options  JSON options for the queues (optional)
--   note           printed before the totals (optional)
function scenario.define(definition)
  function setup(thread)
    if not queue_list then
      call_or_exit(definition.calls_services and find_services or prepare_queues, definition)
    end
    thread:set("queue_list", queue_list)
    checks.register(thread)
  end

  function init()
    call_or_exit(definition.init, queue_names())
  end

  function done(summary)
    ignore_interrupts()
    if definition.note then
      io.write(definition.note, "\n")
    end
    local is_ok = checks.report(summary, definition.kinds)
    if not definition.calls_services then
      -- wrk does not wait for its last requests, so a shard that lags can create a queue again.
      for _ = 1, 2 do
        call_or_exit(broker.delete, queue_names())
      end
    end
    if not is_ok then
      os.exit(1)
    end
  end
end

return scenario

-- full delivery cycles in which each ack also pops the next message

-- wrk would ignore a load error and request the URL itself.
local directory = debug.getinfo(1, "S").source:match("^@(.-)[^/]*$")
local is_loaded, scenario = pcall(dofile, directory .. "shared/scenario.lua")
if not is_loaded then
  io.stderr:write("error: ", scenario, "\nthis script needs the directory loadtest/wrk/shared\n")
  os.exit(1)
end
local checks = scenario.checks
local wire = scenario.wire

local next_push, next_queue
-- Confirmed pushes minus pops sent.
local ready = 0
-- The queue and id of each message that has yet to be acked.
local leased = {}

scenario.define({
  kinds = { "push", "pop", "ack/next" },
  init = function(queues)
    next_push = scenario.cycle(wire.push)
    next_queue = scenario.rotate(queues)
  end,
})

request = scenario.requests(function()
  if ready == 0 then
    return next_push()
  end
  ready = ready - 1
  local message = table.remove(leased, 1)
  if message then
    return wire.ack(message.queue, message.id, next_queue())
  end
  return wire.pop(next_queue(), "")
end)

function response(status, _, body)
  if wire.classify(status, body) == "push" then
    ready = ready + 1
    checks.count("push")
    return
  end
  local rest, acks = body:gsub('^{"results":%[{"id":"[^"]+","outcome":"acked"}%],', "{")
  local queue, id = rest:match('^{"queue":"([^"]+)"'), wire.popped(rest)
  if status == 200 and queue and id then
    table.insert(leased, { queue = queue, id = id })
    checks.count(acks == 1 and "ack/next" or "pop")
  else
    checks.fail("push, pop or ack/next", status, body)
  end
end

-- full cycles of push, leased pop and ack

-- wrk would ignore a load error and request the URL itself.
local directory = debug.getinfo(1, "S").source:match("^@(.-)[^/]*$")
local is_loaded, scenario = pcall(dofile, directory .. "shared/scenario.lua")
if not is_loaded then
  io.stderr:write("error: ", scenario, "\nthis script needs the directory loadtest/wrk/shared\n")
  os.exit(1)
end
local checks = scenario.checks
local wire = scenario.wire

local next_push, next_pop
-- Confirmed pushes minus pops sent.
local ready = 0
-- Ack requests still to send.
local acks = {}
-- The number of unconfirmed acks for each id. Different queues use the same ids.
local leased = {}

scenario.define({
  kinds = { "push", "pop", "ack" },
  init = function()
    next_push = scenario.cycle(wire.push)
    next_pop = scenario.cycle(function(queue)
      return wire.pop(queue, "")
    end)
  end,
})

request = scenario.requests(function()
  if #acks > 0 then
    return table.remove(acks)
  elseif ready > 0 then
    ready = ready - 1
    return next_pop()
  end
  return next_push()
end)

local function on_pop(queue, status, body)
  local id = wire.popped(body)
  if not id then
    checks.fail("pop", status, body)
    return
  end
  leased[id] = (leased[id] or 0) + 1
  table.insert(acks, wire.ack(queue, id))
  checks.count("pop")
end

local function on_ack(status, body)
  local id = body:match('^{"results":%[{"id":"([^"]+)","outcome":"acked"}%]}$')
  if not id or not leased[id] then
    checks.fail("ack", status, body)
    return
  end
  leased[id] = leased[id] > 1 and leased[id] - 1 or nil
  checks.count("ack")
end

function response(status, _, body)
  local queue = body:match('^{"queue":"([^"]+)"')
  if status == 201 and body == '{"pushed":1,"expiresAt":null}' then
    ready = ready + 1
    checks.count("push")
  elseif status == 200 and queue then
    on_pop(queue, status, body)
  elseif status == 200 then
    on_ack(status, body)
  else
    checks.fail("push, pop or ack", status, body)
  end
end

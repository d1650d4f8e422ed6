-- single-message pushes and autoAck pops in equal numbers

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
-- Confirmed pushes minus pops sent. Pops visit the queues in the same order as pushes, and only
-- while this is positive, so no pop should be empty.
local ready = 0

scenario.define({
  kinds = { "push", "pop" },
  init = function()
    next_push = scenario.cycle(wire.push)
    next_pop = scenario.cycle(function(queue)
      return wire.pop(queue, "&autoAck=true")
    end)
  end,
})

request = scenario.requests(function()
  if ready > 0 then
    ready = ready - 1
    return next_pop()
  end
  return next_push()
end)

function response(status, _, body)
  local kind = wire.classify(status, body)
  if kind == "push" then
    ready = ready + 1
  end
  checks.record(kind, "push or pop", status, body)
end

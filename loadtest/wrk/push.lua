-- single pushes into full queues that drop their oldest message

-- wrk would ignore a load error and request the URL itself.
local directory = debug.getinfo(1, "S").source:match("^@(.-)[^/]*$")
local is_loaded, scenario = pcall(dofile, directory .. "shared/scenario.lua")
if not is_loaded then
  io.stderr:write("error: ", scenario, "\nthis script needs the directory loadtest/wrk/shared\n")
  os.exit(1)
end
local checks = scenario.checks
local wire = scenario.wire

local next_push

scenario.define({
  kinds = { "push" },
  -- Once a queue is full each push evicts one message, so memory stays constant.
  queue_options = '{"maxLength":64,"policy":"dropOldest"}',
  init = function()
    next_push = scenario.cycle(wire.push)
  end,
})

function request()
  return next_push()
end

function response(status, _, body)
  checks.record(wire.classify(status, body), "push", status, body)
end

-- eight pushes and eight pops per write

-- wrk would ignore a load error and request the URL itself.
local directory = debug.getinfo(1, "S").source:match("^@(.-)[^/]*$")
local is_loaded, scenario = pcall(dofile, directory .. "shared/scenario.lua")
if not is_loaded then
  io.stderr:write("error: ", scenario, "\nthis script needs the directory loadtest/wrk/shared\n")
  os.exit(1)
end
local checks = scenario.checks
local wire = scenario.wire

local pairs_per_write = 8

local next_batch

scenario.define({
  kinds = { "push", "pop" },
  -- wrk's coordinated-omission correction assumes one request per write.
  note = "ignore the latencies above: wrk does not account for pipelining",
  -- The pops run after their own pushes, so each finds a message regardless of other connections.
  -- Only consecutive requests to one route overlap, so pushes and pops do not alternate.
  init = function()
    next_batch = scenario.cycle(function(queue)
      local pop = wire.pop(queue, "&partition=Default&autoAck=true")
      return string.rep(wire.push(queue), pairs_per_write) .. string.rep(pop, pairs_per_write)
    end)
  end,
})

function request()
  return next_batch()
end

function response(status, _, body)
  checks.record(wire.classify(status, body), "push or pop", status, body)
end

-- pushes that also pop with autoAck, one request each

-- wrk would ignore a load error and request the URL itself.
local directory = debug.getinfo(1, "S").source:match("^@(.-)[^/]*$")
local is_loaded, scenario = pcall(dofile, directory .. "shared/scenario.lua")
if not is_loaded then
  io.stderr:write("error: ", scenario, "\nthis script needs the directory loadtest/wrk/shared\n")
  os.exit(1)
end
local checks = scenario.checks
local wire = scenario.wire

local next_request

scenario.define({
  kinds = { "push/next" },
  init = function()
    next_request = scenario.cycle(function(queue)
      return wire.push_next(queue, "&autoAck=true")
    end)
  end,
})

function request()
  return next_request()
end

function response(status, _, body)
  if status == 200 and body:find('^{"pushed":1,"expiresAt":null,') and wire.popped(body) then
    checks.count("push/next")
  else
    checks.fail("push/next", status, body)
  end
end

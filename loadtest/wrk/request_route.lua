-- calls over HTTP, one request each, to workers on sessions

-- wrk would ignore a load error and request the URL itself.
local directory = debug.getinfo(1, "S").source:match("^@(.-)[^/]*$")
local is_loaded, scenario = pcall(dofile, directory .. "shared/scenario.lua")
if not is_loaded then
  io.stderr:write("error: ", scenario, "\nthis script needs the directory loadtest/wrk/shared\n")
  os.exit(1)
end
local checks = scenario.checks
local wire = scenario.wire

local expected_reply = '{"payload":' .. wire.payload .. "}"

local next_call

scenario.define({
  kinds = { "reply" },
  calls_services = true,
  init = function()
    next_call = scenario.cycle(wire.request)
  end,
})

function request()
  return next_call()
end

function response(status, _, body)
  checks.record(status == 200 and body == expected_reply and "reply", "call", status, body)
end

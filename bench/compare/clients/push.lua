-- Repeats one push to the queue `jobs`. Without request() and response(), wrk runs no Lua during
-- the measurement, and checks only the status.

local directory = debug.getinfo(1, "S").source:match("^@(.-)[^/]*$")
local wire = dofile(directory .. "../../../loadtest/wrk/shared/wire.lua")

wrk.method = "POST"
wrk.path = wire.base .. "/push"
wrk.headers["Content-Type"] = "application/json"
wrk.body = '{"queue":"jobs","messages":[{"payload":' .. wire.payload .. "}]}"

function done(summary)
  local errors = 0
  for _, count in pairs(summary.errors) do
    errors = errors + count
  end
  io.write(string.format("errors: %d, rate: %f\n", errors, summary.requests / summary.duration * 1e6))
end

-- request/reply with one HTTP call, answered by `queen reply`
local checks = require("checks")
local wire = require("wire")

local call
local reply = '{"payload":' .. wire.payload .. "}"

function setup(thread)
  checks.register(thread)
end

function init()
  -- run.sh starts responders that echo the requests on this queue.
  call = wire.request("echo")
end

function request()
  return call
end

function response(status, _, body)
  checks.record(status == 200 and body == reply and "reply" or nil, "request", status, body)
end

function done(summary)
  checks.report(summary, { "reply" })
end

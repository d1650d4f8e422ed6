-- single pushes into full queues that drop their oldest message
local checks = require("checks")
local wire = require("wire")

-- Once the queue is full each push evicts one message, so memory stays constant.
local options = '{"maxLength":1024,"policy":"dropOldest"}'

local declare, push
local is_declared = false

function setup(thread)
  checks.register(thread)
end

function init()
  local queue = "wrk-push-" .. number
  declare = wire.configure(queue, options)
  push = wire.push(queue)
end

-- wrk discards the first request it generates, so repeat configure until a response confirms it.
function request()
  return is_declared and push or declare
end

function response(status, _, body)
  if status ~= 201 then
    checks.fail("push or configure", status, body)
  elseif body == '{"pushed":1,"expiresAt":null}' then
    checks.count("push")
  elseif body:find('"declared":true', 1, true) then
    is_declared = true
  else
    checks.fail("push or configure", status, body)
  end
end

function done(summary)
  checks.report(summary, { "push" })
end

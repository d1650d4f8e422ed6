-- single-message pushes and autoAck pops in equal numbers
local checks = require("checks")
local wire = require("wire")

local push, pop
-- Confirmed pushes minus pops sent. A thread's connections share one queue and pop only while this
-- is positive, so no pop should be empty.
local ready = 0

function setup(thread)
  checks.register(thread)
end

function init()
  local queue = "wrk-pop-" .. number
  push = wire.push(queue)
  pop = wire.pop(queue, "&group=g&autoAck=true")
end

function request()
  if ready > 0 then
    ready = ready - 1
    return pop
  end
  return push
end

function response(status, _, body)
  local kind = wire.classify(status, body)
  if kind == "push" then
    ready = ready + 1
  end
  checks.record(kind, "push or pop", status, body)
end

function done(summary)
  checks.report(summary, { "push", "pop" })
end

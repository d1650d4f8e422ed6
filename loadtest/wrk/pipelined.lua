-- eight pipelined push/pop pairs per write
local checks = require("checks")
local wire = require("wire")

local pairs_per_write = 8

local batch

function setup(thread)
  checks.register(thread)
end

-- A connection's requests to one partition execute in order. Each pop follows its own push, so it
-- finds a message regardless of other connections.
function init()
  local queue = "wrk-pipelined-" .. number
  local pair = wire.push(queue) .. wire.pop(queue, "&partition=Default&group=g&autoAck=true")
  batch = string.rep(pair, pairs_per_write)
end

function request()
  return batch
end

function response(status, _, body)
  checks.record(wire.classify(status, body), "push or pop", status, body)
end

-- wrk's coordinated-omission correction assumes one request per write, which invalidates its
-- percentiles here.
function done(summary)
  io.write("ignore the latencies above: wrk does not account for pipelining\n")
  checks.report(summary, { "push", "pop" })
end

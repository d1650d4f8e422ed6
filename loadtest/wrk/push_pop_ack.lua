-- full cycles of push, leased pop and ack
local checks = require("checks")
local wire = require("wire")

local queue, push, pop
-- Shared by a thread's connections: the number of messages available to pop, the ids still to ack,
-- and the set of ids whose ack is not yet confirmed.
local ready, to_ack, leased = 0, {}, {}

function setup(thread)
  checks.register(thread)
end

function init()
  queue = "wrk-cycle-" .. number
  push = wire.push(queue)
  pop = wire.pop(queue, "&group=g")
end

function request()
  if #to_ack > 0 then
    return wire.ack(queue, "g", table.remove(to_ack))
  elseif ready > 0 then
    ready = ready - 1
    return pop
  end
  return push
end

local function on_pop(status, body)
  local id = wire.popped(body)
  if not id or leased[id] then
    checks.fail("pop", status, body)
    return
  end
  leased[id] = true
  table.insert(to_ack, id)
  checks.count("pop")
end

local function on_ack(status, body)
  local id = body:match('^{"results":%[{"id":"([^"]+)","outcome":"acked"}%]}$')
  if not id or not leased[id] then
    checks.fail("ack", status, body)
    return
  end
  leased[id] = nil
  checks.count("ack")
end

function response(status, _, body)
  if status == 201 and body == '{"pushed":1,"expiresAt":null}' then
    ready = ready + 1
    checks.count("push")
  elseif status == 200 and body:find('^{"queue"') then
    on_pop(status, body)
  elseif status == 200 then
    on_ack(status, body)
  else
    checks.fail("push, pop or ack", status, body)
  end
end

function done(summary)
  checks.report(summary, { "push", "pop", "ack" })
end

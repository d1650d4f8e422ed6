-- request/reply with one HTTP call, answered with a pop and a push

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

local next_call, next_pop
-- A thread's connections both call and respond, so it needs at least two. Every call is followed
-- by a pop on the same queue.
local is_pop_due = false
-- Reply pushes still to send.
local replies = {}

scenario.define({
  kinds = { "reply" },
  note = "each reply takes three requests, and each thread needs at least two connections",
  init = function()
    next_call = scenario.cycle(wire.request)
    next_pop = scenario.cycle(function(queue)
      return wire.pop(queue, "&autoAck=true")
    end)
  end,
})

request = scenario.requests(function()
  if #replies > 0 then
    return table.remove(replies)
  elseif is_pop_due then
    is_pop_due = false
    return next_pop()
  end
  is_pop_due = true
  return next_call()
end)

function response(status, _, body)
  if status == 200 and body == expected_reply then
    checks.count("reply")
    return
  end
  local data, id, address = body:match('"data":("x+").-"id":("[^"]+").-"replyTo":"([^"]+)"')
  if status == 200 and address then
    table.insert(replies, wire.push(address, '{"id":' .. id .. ',"data":' .. data .. "}"))
  elseif wire.classify(status, body) ~= "push" then
    checks.fail("call, pop or reply", status, body)
  end
end

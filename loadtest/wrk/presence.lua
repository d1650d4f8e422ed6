-- pushes to the rooms of one full dropOldest queue, and pops by their groups

-- wrk would ignore a load error and request the URL itself.
local directory = debug.getinfo(1, "S").source:match("^@(.-)[^/]*$")
local is_loaded, scenario = pcall(dofile, directory .. "shared/scenario.lua")
if not is_loaded then
  io.stderr:write("error: ", scenario, "\nthis script needs the directory loadtest/wrk/shared\n")
  os.exit(1)
end
local checks = scenario.checks
local wire = scenario.wire

local default_rooms = 256
-- The rooms without subscribers keep the queue full.
local subscribed_room_interval = 4
local groups_per_room = 2

local message_pattern = '{"id":"[^"]+","partition":"room%-%d+","createdAt":"[^"]+",'
  .. '"expiresAt":"[^"]+","attempts":1,"payload":(%b{})},?'

local next_request

-- The pop does not wait. Its message may have been evicted, and if all connections waited, none
-- would be left to push.
local function pop(queue, room, group)
  local path = "%s/pop?queue=%s&partition=%s&group=%s&batch=10&autoAck=true"
  return wrk.format("GET", path:format(wire.base, queue, room, group), wire.headers())
end

scenario.define({
  kinds = { "push", "pop" },
  note = "empty pops are valid, but are not counted below",
  queue_count = 1,
  -- The options for presence in docs/guides/ephemeral-queues.md.
  queue_options = '{"maxLength":1000,"policy":"dropOldest","ttlSeconds":30}',
  init = function(queues)
    local requests = {}
    for number = 0, scenario.requested_count(default_rooms) - 1 do
      local room = "room-" .. number
      table.insert(requests, wire.push(queues[1], room))
      if number % subscribed_room_interval == 0 then
        for subscriber = 1, groups_per_room do
          table.insert(requests, pop(queues[1], room, room .. "-widget-" .. subscriber))
        end
      end
    end
    next_request = scenario.rotate(requests)
  end,
})

function request()
  return next_request()
end

local function classify(status, body)
  if status == 201 then
    return body:find('^{"pushed":1,"expiresAt":"[^"]+"}$') and "push"
  end
  local messages = status == 200 and body:match('"messages":%[(.*)%]}$')
  if messages == "" then
    return "empty pop"
  end
  -- Removing the messages that have the expected payload must leave nothing.
  return messages and messages:gsub(message_pattern, { [wire.payload] = "" }) == "" and "pop"
end

function response(status, _, body)
  checks.record(classify(status, body), "push or pop", status, body)
end

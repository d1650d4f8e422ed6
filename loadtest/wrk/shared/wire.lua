-- Request builders and response matchers for the wrk scripts.

local wire = {}

local base = "/api/v1/ephemeral"
local json = { ["Content-Type"] = "application/json" }

-- A 256-byte JSON string.
wire.payload = '"' .. string.rep("x", 254) .. '"'

local function post(verb, body)
  return wrk.format("POST", base .. "/" .. verb, json, body)
end

function wire.configure(queue, options)
  return post("configure", string.format('{"queue":"%s","options":%s}', queue, options))
end

function wire.push(queue)
  local body = '{"queue":"%s","messages":[{"payload":%s}]}'
  return post("push", string.format(body, queue, wire.payload))
end

-- Waits for a responder, because one may still be starting.
function wire.request(queue)
  local body = '{"queue":"%s","timeoutMs":20000,"waitForResponder":true,"payload":%s}'
  return post("request", string.format(body, queue, wire.payload))
end

-- `more` is appended to the query string, for example "&autoAck=true".
function wire.pop(queue, more)
  return wrk.format("GET", base .. "/pop?queue=" .. queue .. more)
end

function wire.ack(queue, group, id)
  local body = '{"queue":"%s","group":"%s","acks":[{"id":"%s"}]}'
  return post("ack", string.format(body, queue, group, id))
end

-- Returns the message id if the body is the first delivery of one wire.push() message, else nil.
function wire.popped(body)
  local message = '{"id":"([^"]+)","partition":"Default","createdAt":"[^"]+",'
    .. '"expiresAt":null,"attempts":1,"payload":(.+)}'
  local id, payload = body:match('"messages":%[' .. message .. "%]}$")
  return payload == wire.payload and id or nil
end

-- Returns "push" or "pop" for a valid response, else nil.
function wire.classify(status, body)
  if status == 201 and body == '{"pushed":1,"expiresAt":null}' then
    return "push"
  end
  return status == 200 and wire.popped(body) and "pop" or nil
end

return wire

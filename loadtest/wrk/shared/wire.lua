-- Request builders and response matchers for the wrk scripts.

local wire = {}

-- The path of the URL, for a broker behind a proxy.
wire.root = wrk.path:gsub("/+$", "")
wire.base = wire.root .. "/api/v1/ephemeral"

-- About 256 bytes. The broker validates payloads, and one long string would understate that work.
local record = '{"id":%d,"name":"Desk lamp","price":24.5,"tags":["office"],"inStock":true}'
local records = { record:format(1000), record:format(1001), record:format(1002) }
wire.payload = '{"number":0,"records":[' .. table.concat(records, ",") .. "]}"

local function setting(name)
  local value = os.getenv(name)
  return value ~= "" and value or nil
end

-- Returns the headers for every request, including those from wrk's --header option.
function wire.headers()
  local token = setting("QUEEN_TOKEN")
  local headers = {
    ["Authorization"] = token and "Bearer " .. token,
    ["x-queen-tenant"] = setting("QUEEN_TENANT"),
  }
  for name, value in pairs(wrk.headers) do
    headers[name] = value
  end
  return headers
end

local post_headers

local function post(verb, body)
  if not post_headers then
    post_headers = wire.headers()
    post_headers["Content-Type"] = "application/json"
  end
  return wrk.format("POST", wire.base .. "/" .. verb, post_headers, body)
end

local function push_body(queue, partition)
  local field = partition and string.format('"partition":"%s",', partition) or ""
  return string.format('{"queue":"%s",%s"messages":[{"payload":%s}]}', queue, field, wire.payload)
end

-- `partition` is optional.
function wire.push(queue, partition)
  return post("push", push_body(queue, partition))
end

function wire.request(queue)
  local body = '{"queue":"%s","timeoutMs":20000,"payload":%s}'
  return post("request", string.format(body, queue, wire.payload))
end

-- `more` is appended to the query string, for example "&autoAck=true". The pop waits, because it
-- can overtake the push that another connection has sent for it.
local function pop_query(queue, more)
  return "?queue=" .. queue .. "&group=g&wait=true&timeout=20000" .. more
end

function wire.pop(queue, more)
  return wrk.format("GET", wire.base .. "/pop" .. pop_query(queue, more), wire.headers())
end

function wire.push_next(queue, more)
  return post("push/next" .. pop_query(queue, more), push_body(queue))
end

-- With `next_queue`, the request also pops from that queue.
function wire.ack(queue, id, next_queue)
  local route = next_queue and "ack/next" .. pop_query(next_queue, "") or "ack"
  return post(route, string.format('{"queue":"%s","group":"g","acks":[{"id":"%s"}]}', queue, id))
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

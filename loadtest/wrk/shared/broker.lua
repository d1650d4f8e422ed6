-- Prepares the broker before a run and cleans up after it. These requests use curl, because wrk
-- cannot send any outside the measurement.

local wire = require("wire")

local broker = {}

-- wrk removes the brackets of an IPv6 address.
local host = wrk.host:find(":") and "[" .. wrk.host .. "]" or wrk.host
local origin = wrk.scheme .. "://" .. host .. (wrk.port and ":" .. wrk.port or "")

local function quoted(text)
  return '"' .. text:gsub('[\\"]', "\\%0") .. '"'
end

-- Like wrk, curl ignores proxies and accepts any certificate.
local function curl_options(request)
  local lines = {
    "url = " .. quoted(origin .. request.path),
    "request = " .. request.method,
    'noproxy = "*"',
    "insecure",
    "globoff",
    "max-time = 20",
    'write-out = "\\nstatus=%{http_code}\\n"',
  }
  for name, value in pairs(wire.headers()) do
    table.insert(lines, "header = " .. quoted(name .. ": " .. value))
  end
  if request.body then
    table.insert(lines, "data = " .. quoted(request.body))
  end
  return table.concat(lines, "\n") .. "\n"
end

-- Sends the requests in order and returns the last body. Raises an error unless each one receives
-- the status `expected`. The options go through a pipe, because other users can see arguments.
local function send(requests, expected)
  local options = {}
  for index, request in ipairs(requests) do
    options[index] = curl_options(request)
  end
  local path = os.tmpname()
  local curl = assert(io.popen("curl -q -sS --fail-early --config - >" .. path .. " 2>&1", "w"))
  curl:write(table.concat(options, "next\n"))
  curl:close()
  local file = assert(io.open(path))
  local output = file:read("*a")
  file:close()
  os.remove(path)

  local position, body = 1, nil
  for _, request in ipairs(requests) do
    local first, last, status = output:find("\nstatus=(%d+)\n", position)
    if not first then
      error("the wrk scripts need curl: " .. output:sub(position), 0)
    end
    body = output:sub(position, first - 1)
    position = last + 1
    if tonumber(status) ~= expected then
      local remedy = status == "401" and "set QUEEN_TOKEN" or "check the URL and the broker"
      local target = request.method .. " " .. origin .. request.path
      error(string.format("%s returned %s; %s\n%s", target, status, remedy, body:sub(1, 300)), 0)
    end
  end
  return body
end

function broker.count_shards()
  local metrics = send({ { method = "GET", path = wire.root .. "/metrics/prometheus" } }, 200)
  local _, count = metrics:gsub("\nqueen_core_requests_total{", "")
  if count == 0 then
    error(origin .. wire.root .. " is not a queen broker", 0)
  end
  return count
end

function broker.configure(queues, options)
  local requests = {}
  for index, queue in ipairs(queues) do
    local body = string.format('{"queue":"%s","options":%s}', queue, options)
    requests[index] = { method = "POST", path = wire.base .. "/configure", body = body }
  end
  send(requests, 201)
end

function broker.delete(queues)
  local requests = {}
  for index, queue in ipairs(queues) do
    requests[index] = { method = "DELETE", path = wire.base .. "/queue/" .. queue }
  end
  send(requests, 200)
end

return broker

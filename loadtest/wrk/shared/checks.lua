-- Counts valid and invalid responses per thread and prints the totals.

local checks = {}

-- Global so that thread:get() can read them.
counts = {}
rejections = {}
error_count = 0
first_error = nil
last_response_s = 0

-- wrk notices a timeout only when the response arrives, so it reports no error for a broker that
-- hangs until the end of the run.
local silence_max_s = 3

local threads = {}

-- Call from setup(). Registers the thread and sets its global `thread_number`, starting at 1.
function checks.register(thread)
  table.insert(threads, thread)
  thread:set("thread_number", #threads)
end

-- Records a valid response.
function checks.count(kind)
  counts[kind] = (counts[kind] or 0) + 1
  last_response_s = os.time()
end

-- Records an invalid response.
function checks.fail(text, status, body)
  error_count = error_count + 1
  if status >= 400 then
    local reason = status .. " " .. (body:match('"code":"([^"]+)"') or "unknown")
    rejections[reason] = (rejections[reason] or 0) + 1
  end
  if not first_error then
    first_error = string.format("%s: %s %s", text, tostring(status), tostring(body))
  end
end

-- Records a response as valid if `kind` is set, and as an error otherwise.
function checks.record(kind, description, status, body)
  if kind then
    checks.count(kind)
  else
    checks.fail(description, status, body)
  end
end

-- Adds up the threads' tables of counts with this global name.
local function totals(name)
  local sums = {}
  for _, thread in ipairs(threads) do
    for key, count in pairs(thread:get(name)) do
      sums[key] = (sums[key] or 0) + count
    end
  end
  return sums
end

-- Call from done(). Prints the totals, and returns whether every response was valid, each of
-- `kinds` occurred, and responses arrived until the end.
function checks.report(summary, kinds)
  local errors, first, sums = 0, nil, totals("counts")
  local now_s = os.time()
  local silence_s = math.huge
  for _, thread in ipairs(threads) do
    silence_s = math.min(silence_s, now_s - thread:get("last_response_s"))
    errors = errors + thread:get("error_count")
    first = first or thread:get("first_error")
  end
  for _, kind in ipairs({ "connect", "read", "write", "timeout" }) do
    local count = summary.errors[kind]
    if count > 0 then
      errors = errors + count
      first = first or string.format("%d wrk errors: %s", count, kind)
    end
  end
  local seconds = summary.duration / 1e6
  for _, kind in ipairs(kinds) do
    local count = sums[kind] or 0
    if count == 0 then
      errors = errors + 1
      first = first or ("no valid response: " .. kind)
    end
    io.write(string.format("%s: %d, %.0f/s\n", kind, count, count / seconds))
  end
  for reason, count in pairs(totals("rejections")) do
    io.write(string.format("rejected with %s: %d\n", reason, count))
  end
  if errors == 0 and silence_s > silence_max_s then
    errors = 1
    first = string.format("no response in the last %d s of the run", silence_s)
  end
  if errors == 0 then
    io.write("result: ok\n")
  else
    io.write(string.format("result: %d errors, first: %s\n", errors, first))
  end
  return errors == 0
end

return checks

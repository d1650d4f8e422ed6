// calls over HTTP, one request each, to workers on sessions
import exec from "k6/execution";
import { Counter, Trend } from "k6/metrics";
import {
  CONNECTIONS,
  RECORDS,
  SECONDS,
  callService,
  elapsedMs,
  expect,
  finished,
  load,
  prepareRun,
  role,
} from "./shared/wire.js";

export { rejectFlags as default } from "./shared/wire.js";

const SERVICES = (__ENV.LOAD_SERVICES || "").split(/[, ]+/).filter(Boolean);
const ROUND_TRIP = new Trend("round_trip", true);
const REPLIES = new Counter("replies");

export const options = load({ callers: role("call", CONNECTIONS) });

export function setup() {
  if (SERVICES.length === 0) {
    exec.test.abort("set LOAD_SERVICES to the names of echo services, or use loadtest/run.sh");
  }
  prepareRun();
}

export function call() {
  const user = exec.vu.idInTest;
  const end = Date.now() + SECONDS * 1000;
  for (let n = 0; n === 0 || Date.now() < end; n += 1) {
    const request = { user, n, records: RECORDS };
    const sent = elapsedMs();
    const reply = callService(SERVICES[(user + n) % SERVICES.length], request);
    ROUND_TRIP.add(elapsedMs() - sent);
    if (!expect("reply matches request", JSON.stringify(reply) === JSON.stringify(request))) {
      throw new Error(`request ${JSON.stringify(request)}, reply ${JSON.stringify(reply)}`);
    }
    REPLIES.add(1);
  }
  finished();
}

// request/reply over WebSocket sessions
import { endRun, load, prepareRun } from "./shared/wire.js";
import { requestReplyRoles } from "./shared/request_reply.js";

export { rejectFlags as default } from "./shared/wire.js";
export { requestBySession, respondBySession } from "./shared/request_reply.js";

export const options = load(requestReplyRoles("requestBySession", "respondBySession"));

export function setup() {
  return prepareRun();
}

export function teardown(run) {
  endRun(run);
}

// request/reply with one HTTP call, answered with pops and pushes
import { endRun, load, prepareRun } from "./shared/wire.js";
import { prepareRequestReply, requestReplyRoles } from "./shared/request_reply.js";

export { rejectFlags as default } from "./shared/wire.js";
export { requestByCall, respondToCalls } from "./shared/request_reply.js";

export const options = load(requestReplyRoles("requestByCall", "respondToCalls"));

export function setup() {
  const run = prepareRun();
  prepareRequestReply();
  return run;
}

export function teardown(run) {
  endRun(run);
}

// request/reply with separate push, pop and ack requests
import { endRun, load, prepareRun } from "./shared/wire.js";
import { prepareRequestReply, requestReplyRoles } from "./shared/request_reply.js";

export { rejectFlags as default } from "./shared/wire.js";
export { requestByPushAndPop, respondByPushAndPop } from "./shared/request_reply.js";

export const options = load(requestReplyRoles("requestByPushAndPop", "respondByPushAndPop"));

export function setup() {
  const run = prepareRun();
  prepareRequestReply();
  return run;
}

export function teardown(run) {
  endRun(run);
}

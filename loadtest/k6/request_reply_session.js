// request/reply over WebSocket sessions, with credit and reply addresses
import { endRun, load, prepareRun } from './shared/wire.js';
import { prepareRequestReply, requestReplyRoles } from './shared/request_reply.js';

export { rejectFlags as default } from './shared/wire.js';
export { requestBySession, respondBySession } from './shared/request_reply.js';

export const options = load(requestReplyRoles('requestBySession', 'respondBySession'));

export function setup() {
  const run = prepareRun();
  prepareRequestReply();
  return run;
}

export function teardown(run) {
  endRun(run);
}

// request/reply through the exchange route, one round trip per side
import { endRun, load, prepareRun } from './shared/wire.js';
import { prepareRequestReply, requestReplyRoles } from './shared/request_reply.js';

export { rejectFlags as default } from './shared/wire.js';
export { requestByExchange, respondByExchange } from './shared/request_reply.js';

export const options = load(requestReplyRoles('requestByExchange', 'respondByExchange'));

export function setup() {
  const run = prepareRun();
  prepareRequestReply();
  return run;
}

export function teardown(run) {
  endRun(run);
}

// request/reply through the exchange route, one round trip per side
import { load } from './shared/wire.js';
import { prepareRequestReply, requestReplyRoles } from './shared/request_reply.js';

export { requestByExchange, respondByExchange } from './shared/request_reply.js';

export const options = load(requestReplyRoles('requestByExchange', 'respondByExchange'));

export function setup() {
  prepareRequestReply();
}

// request/reply over WebSocket sessions, with credit and reply addresses
import { load } from './shared/wire.js';
import { prepareRequestReply, requestReplyRoles } from './shared/request_reply.js';

export { requestBySession, respondBySession } from './shared/request_reply.js';

export const options = load(requestReplyRoles('requestBySession', 'respondBySession'));

export function setup() {
  prepareRequestReply();
}

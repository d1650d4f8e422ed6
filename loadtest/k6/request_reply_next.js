// @ts-check
// request/reply with push/next, in two requests
import { requestReplyRoles } from "./shared/request_reply.js";
import { load } from "./shared/wire.js";

export { setup, teardown } from "./request_reply.js";
export { requestByPushNext, respondByPushNext } from "./shared/request_reply.js";
export { rejectFlags as default } from "./shared/wire.js";

export const options = load(requestReplyRoles("requestByPushNext", "respondByPushNext"));

// heartbeat fan-out from one producer to many consumer groups
import { endRun, load, prepareRun } from "./shared/wire.js";
import { checkPresence, preparePresence, presenceRoles } from "./shared/presence.js";

export { rejectFlags as default } from "./shared/wire.js";
export { pushHeartbeats, receiveHeartbeats } from "./shared/presence.js";

export const options = load(presenceRoles());

export function setup() {
  const run = prepareRun();
  preparePresence();
  return run;
}

export function teardown(run) {
  endRun(run, checkPresence);
}

// request/reply with one HTTP call, answered by `queen reply`
import exec from 'k6/execution';
import { callService, expect, finished, load, role, sized } from './shared/wire.js';

const SIZE = sized({ callers: 2, seconds: 1 }, { callers: 16, seconds: 10 });
const TEXT = 'x'.repeat(200);

export const options = load({ callers: role('call', SIZE.callers, SIZE.seconds) });

export function call() {
  const caller = exec.vu.idInTest;
  const end = Date.now() + SIZE.seconds * 1000;
  for (let n = 0; n === 0 || Date.now() < end; n += 1) {
    // run.sh starts responders that echo the requests on this queue.
    const reply = callService('echo', { caller, n, text: TEXT });
    expect('reply matches request', reply.caller === caller && reply.n === n && reply.text === TEXT);
  }
  finished();
}

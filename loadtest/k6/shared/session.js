// A client for sessions (docs/sessions.md) that validates each result.
import ws from 'k6/ws';
import { BASE, HEADERS, expect } from './wire.js';

const URL = `${BASE.replace(/^http/, 'ws')}/session`;

// Opens a session, and returns when it has closed. `onFrame(frame, session)` receives every frame
// except failures, starting with the result of `connect`. It calls `session.send(frame)`, and
// `session.close()` once it has finished. Any other end, or the timeout, fails the run.
export function runSession(timeoutMs, onFrame) {
  let isFinished = false;
  const response = ws.connect(URL, { headers: HEADERS }, (socket) => {
    const outgoing = [];
    const session = {
      send: (frame) => outgoing.push(frame),
      close: () => (isFinished = true),
    };
    socket.on('open', () => socket.send(JSON.stringify({ op: 'connect', id: 'connect' })));
    socket.on('message', (text) => {
      for (const frame of JSON.parse(text)) {
        if (!expect('no operation fails', frame.error === undefined)) {
          throw new Error(JSON.stringify(frame));
        }
        onFrame(frame, session);
      }
      if (outgoing.length > 0) {
        socket.send(JSON.stringify(outgoing.splice(0)));
      }
      if (isFinished) {
        socket.close();
      }
    });
    socket.setTimeout(() => socket.close(), timeoutMs);
  });
  expect('the handshake returns 101', response.status === 101);
  expect('the session lasts until its work is done', isFinished);
}

// A client for sessions (docs/reference/sessions.md) that validates each result.
import ws from "k6/ws";
import { BASE, HEADERS, expect } from "./wire.js";

const URL = `${BASE.replace(/^http/, "ws")}/session`;
const HEADER_BYTES = 24;

export const [CALL, REPLY] = [1, 2];
export const [JSON_FLAG, WAIT_FLAG] = [1, 2];

// Names and payloads are ASCII, so each character is one byte.
function encode(frames) {
  const texts = frames.map(({ name = "", payload }) => name + JSON.stringify(payload));
  const bytes = new Uint8Array(texts.reduce((sum, text) => sum + HEADER_BYTES + text.length, 0));
  const view = new DataView(bytes.buffer);
  let at = 0;
  frames.forEach(({ type, flags = 0, name = "", id, member = 0, value = 0 }, index) => {
    const text = texts[index];
    const start = type | ((flags | JSON_FLAG) << 8) | (name.length << 16);
    for (const word of [start, id, member, value, 0, text.length - name.length]) {
      view.setUint32(at, word, true);
      at += 4;
    }
    for (let offset = 0; offset < text.length; offset += 1) {
      bytes[at + offset] = text.charCodeAt(offset);
    }
    at += text.length;
  });
  return bytes.buffer;
}

function decode(buffer) {
  const frames = [];
  for (let at = 0; at < buffer.byteLength;) {
    const header = new DataView(buffer, at, HEADER_BYTES);
    const [id, member, value, headersBytes, payloadBytes] = [4, 8, 12, 16, 20].map((offset) =>
      header.getUint32(offset, true),
    );
    at += HEADER_BYTES + header.getUint16(2, true) + headersBytes + payloadBytes;
    const text = String.fromCharCode.apply(null, new Uint8Array(buffer, at - payloadBytes, payloadBytes));
    frames.push({ type: header.getUint8(0), id, member, value, payload: JSON.parse(text || "null") });
  }
  return frames;
}

// Opens a session with the given control frames, and returns when it has closed. `onFrame(frame, session)`
// receives every frame except failures, starting with the result of `connect`, whose id is 0. It calls
// `session.send(dataFrame)`, and `session.close()` once it has finished. Any other end, or the timeout,
// fails the run.
export function runSession(timeoutMs, controls, onFrame) {
  let isFinished = false;
  const response = ws.connect(URL, { headers: HEADERS }, (socket) => {
    const outgoing = [];
    const session = {
      send: (frame) => outgoing.push(frame),
      close: () => (isFinished = true),
    };
    const receive = (frames) => {
      for (const frame of frames) {
        if (!expect("no operation fails", (frame.payload || frame).error === undefined)) {
          throw new Error(JSON.stringify(frame));
        }
        onFrame(frame, session);
      }
      if (outgoing.length > 0) {
        socket.sendBinary(encode(outgoing.splice(0)));
      }
      if (isFinished) {
        socket.close();
      }
    };
    socket.on("open", () => socket.send(JSON.stringify([{ op: "connect", id: 0, version: 2 }, ...controls])));
    socket.on("message", (text) => receive(JSON.parse(text)));
    socket.on("binaryMessage", (buffer) => receive(decode(buffer)));
    socket.setTimeout(() => socket.close(), timeoutMs);
  });
  expect("the handshake returns 101", response.status === 101);
  expect("the session lasts until its work is done", isFinished);
}

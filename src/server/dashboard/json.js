// @ts-check
// Keeps payloads as text. Parsing one would round its numbers, reorder or merge its keys, and rewrite its escapes.

/** The fields of responses that hold a client's JSON, each after the field that contains it. */
const PAYLOAD_FIELDS = ['"messages""data"', '"blocking""data"', '"rows""value"', '"workerList""label"'];

/** Valid JSON, which is shown and sent as it was written. */
export class JsonText {
  /** @param {string} text */
  constructor(text) {
    this.text = text;
  }
}

/** @param {string} token */
const opens = (token) => token === "{" || token === "[";
/** @param {string} token */
const closes = (token) => token === "}" || token === "]";

/**
 * Yields each token of valid JSON, with the index at which it starts.
 * @param {string} text
 * @returns {Generator<[string, number], void>}
 */
function* tokens(text) {
  const tokenStart = /[{}[\]:,"]|[^{}[\]:,"\s]+/g;
  for (let match = tokenStart.exec(text); match; match = tokenStart.exec(text)) {
    let end = tokenStart.lastIndex;
    if (match[0] === '"') {
      // A regular expression would exhaust its stack on a long string.
      while (end < text.length && text[end] !== '"') end += text[end] === "\\" ? 2 : 1;
      end += 1;
      tokenStart.lastIndex = end;
    }
    yield [text.slice(match.index, end), match.index];
  }
}

/**
 * Replaces each payload in a response with an object whose `jsonText` is its text.
 * @param {string} text
 */
function quotePayloads(text) {
  /** The current key at each level of nesting. That of an array is empty. @type {string[]} */
  const keys = [];
  let quoted = "";
  let copied = 0;
  let previous = "";
  /** @type {{start: number, depth: number} | undefined} */
  let payload;
  for (const [token, index] of tokens(text)) {
    if (payload && keys.length === payload.depth && (token === "," || token === "}")) {
      const jsonText = text.slice(payload.start, index).trim();
      quoted += text.slice(copied, payload.start) + (jsonText === "null" ? jsonText : JSON.stringify({ jsonText }));
      copied = index;
      payload = undefined;
    }
    if (opens(token)) keys.push("");
    else if (closes(token)) keys.pop();
    else if (token === ":" && !payload) {
      keys[keys.length - 1] = previous;
      const field = keys.filter(Boolean).slice(-2).join("");
      if (PAYLOAD_FIELDS.includes(field)) payload = { start: index + 1, depth: keys.length };
    }
    previous = token;
  }
  return quoted + text.slice(copied);
}

/**
 * Parses a response, in which each payload other than null becomes a `JsonText`.
 * @param {string} text
 * @returns {unknown}
 */
export const parseResponse = (text) => JSON.parse(quotePayloads(text), revive);

/**
 * Also keeps the large integers of options exact, in browsers that can.
 * @param {string} key
 * @param {any} value
 * @param {{source: string}} [context]
 */
function revive(key, value, context) {
  if (typeof value?.jsonText === "string" && PAYLOAD_FIELDS.some((field) => field.endsWith(`"${key}"`))) {
    return new JsonText(value.jsonText);
  }
  const isInexact = typeof value === "number" && Math.abs(value) > Number.MAX_SAFE_INTEGER;
  return isInexact && context ? new JsonText(context.source) : value;
}

/**
 * Like `JSON.stringify`, but inserts each `JsonText` unchanged.
 * @param {unknown} value
 * @returns {string}
 */
export function stringify(value) {
  if (value instanceof JsonText) return value.text;
  if (Array.isArray(value)) return `[${value.map(stringify).join(",")}]`;
  if (value?.constructor !== Object) return JSON.stringify(value);
  const entries = Object.entries(value).filter(([, member]) => member !== undefined);
  return `{${entries.map(([key, member]) => `${JSON.stringify(key)}:${stringify(member)}`).join(",")}}`;
}

/**
 * Changes only the white space between tokens, and stops after `charsMax` characters.
 * @param {string} text
 * @param {{indent?: string, charsMax: number}} options Without `indent`, the result has one line.
 * @returns {{text: string, isCut: boolean}}
 */
export function layOut(text, { indent, charsMax }) {
  let result = "";
  let depth = 0;
  let previous = "";
  for (const [token] of tokens(text)) {
    if (closes(token)) depth -= 1;
    const startsLine = previous === "," || opens(previous) !== closes(token);
    if (indent && startsLine) result += `\n${indent.repeat(depth)}`;
    if (indent && previous === ":") result += " ";
    result += token;
    if (result.length > charsMax) return { text: `${result.slice(0, charsMax)}…`, isCut: true };
    if (opens(token)) depth += 1;
    previous = token;
  }
  return { text: result, isCut: false };
}

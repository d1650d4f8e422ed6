// Checks the arguments of public methods.

const ofType = (type) => ({ expected: `a ${type}`, accepts: (value) => typeof value === type });
export const STRING = ofType("string");
export const BOOLEAN = ofType("boolean");
export const FUNCTION = ofType("function");
export const OBJECT = { ...ofType("object"), expected: "an object" };
export const DURATION = { expected: "a number", accepts: (ms) => typeof ms === "number" && !Number.isNaN(ms) };
export const COUNT = { expected: "a positive integer", accepts: (n) => Number.isSafeInteger(n) && n > 0 };
export const NUMBER = {
  expected: "a number within the safe integers",
  accepts: (n) => typeof n === "number" && Math.abs(n) <= Number.MAX_SAFE_INTEGER,
};
export const CALL_OPTIONS = { timeoutMs: DURATION, signal: OBJECT };

export function check(name, value, { expected, accepts }) {
  if (!accepts(value)) throw new TypeError(`${name} must be ${expected}`);
}

export function checkOptions(options, known) {
  check("the options", options, OBJECT);
  for (const name in options) {
    const type = known[name];
    if (!type?.accepts) {
      throw new TypeError(`unknown option "${name}"; expected ${Object.keys(known).join(", ")}`);
    }
    if ((options[name] ?? null) !== null) check(name, options[name], type);
  }
}

/** Checks the names and keys of a body, by parameter. An object such as a `Date` is sent as its `toJSON`. */
export function checkNames(names) {
  for (const parameter in names) check(parameter, names[parameter]?.toJSON?.() ?? names[parameter], STRING);
}

/** A `URL` removes dot segments from its path, even if they are percent-encoded. */
export const isSegment = (name) => typeof name === "string" && !/^\.{0,2}$/.test(name);

export function segment(name) {
  if (isSegment(name)) return encodeURIComponent(name);
  throw new TypeError('queue must be a string other than "", "." and ".."');
}

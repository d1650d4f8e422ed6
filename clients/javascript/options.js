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

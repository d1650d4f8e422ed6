// @ts-check
// Makes `instanceof` work across copies of this package, which a bundler or two dependencies can load.

const isInstance = Function.prototype[Symbol.hasInstance];

/**
 * Lets `value instanceof type` accept the instances of every class that has the same brand.
 * @param {Function} type
 * @param {string} name The same in every release. A minifier can change `type.name`.
 */
export function brand(type, name) {
  const symbol = Symbol.for(`queen-rpc.${name}`);
  Object.defineProperty(type.prototype, symbol, { value: true });
  Object.defineProperty(type, Symbol.hasInstance, {
    /** @param {any} value */
    value(value) {
      // A subclass inherits this method, and must not accept every instance of its parent.
      return this === type ? value?.[symbol] === true : isInstance.call(this, value);
    },
  });
}

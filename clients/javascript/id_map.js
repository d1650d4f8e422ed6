// @ts-check
// A map for short-lived entries with consecutive ids.
//
// A `Map` replaces its table as entries come and go, and V8 links each table to the next. Once one is in the old
// generation, that chain keeps the values of all later ones alive until a full collection.

/** V8 stores larger integers less efficiently. */
export const ID_MAX = 2 ** 30 - 1;
const SLOTS = 1024;

/** @template {object} T */
export class IdMap {
  size = 0;
  /** @type {(T | undefined)[]} */
  #values = new Array(SLOTS).fill(undefined);
  /** The id in each slot, or 0. */
  #ids = new Int32Array(SLOTS);
  /** @type {Map<number, T>} The entries whose slot was taken. */
  #overflow = new Map();

  /** @param {number} id */
  get(id) {
    const slot = id & (SLOTS - 1);
    if (this.#ids[slot] === id) return this.#values[slot];
    return this.#overflow.size ? this.#overflow.get(id) : undefined;
  }

  /**
   * @param {number} id From 1 to `ID_MAX`.
   * @param {T} value
   */
  set(id, value) {
    this.delete(id);
    const slot = id & (SLOTS - 1);
    if (this.#ids[slot]) {
      this.#overflow.set(id, value);
    } else {
      this.#ids[slot] = id;
      this.#values[slot] = value;
    }
    this.size++;
  }

  /** @param {number} id */
  delete(id) {
    const slot = id & (SLOTS - 1);
    if (id && this.#ids[slot] === id) {
      this.#ids[slot] = 0;
      this.#values[slot] = undefined;
      this.size--;
    } else if (this.#overflow.size && this.#overflow.delete(id)) {
      this.size--;
    }
  }

  /** Yields the oldest first, and skips those that are deleted meanwhile. @param {number} lastId */
  *values(lastId) {
    const age = (/** @type {number} */ id) => (lastId - id) & ID_MAX;
    const ids = [...this.#ids.filter(Boolean), ...this.#overflow.keys()];
    for (const id of ids.sort((first, second) => age(second) - age(first))) {
      const value = this.get(id);
      if (value) yield value;
    }
  }
}

// @ts-check
// Tracks the callbacks of locks that enclose the running code, so that a job can reject a write inside one.
//
// A job commits after its handler, when such a lock has been released. A callback that is older than the job,
// such as one around a whole worker, is not part of that handler.

import { platform } from "./platform.js";

/** @typedef {{ name: string, number: number, isOpen: boolean }} LockBlock */

let lastNumber = 0;

/** Orders the starts of jobs and blocks. */
export const nextNumber = () => ++lastNumber;

/** @returns {LockBlock[]} */
const enclosing = () => platform.lockBlocks.getStore() ?? [];

/**
 * Runs the callback of a lock. It encloses the work that it starts, until it has ended.
 * @param {string} name
 * @param {() => unknown} callback
 */
export async function runLockBlock(name, callback) {
  const block = { name, number: nextNumber(), isOpen: true };
  try {
    return await platform.lockBlocks.run([...enclosing().filter(({ isOpen }) => isOpen), block], callback);
  } finally {
    block.isOpen = false;
  }
}

/** @param {number} jobNumber */
export function checkOutsideLocks(jobNumber) {
  const block = enclosing().find(({ isOpen, number }) => isOpen && number > jobNumber);
  if (!block) return;
  throw new TypeError(
    `the lock "${block.name}" cannot protect a job's write, which commits after the handler has returned; ` +
      "use lock.commit with a Transaction, count with job.incr and no lock, or write after the callback",
  );
}

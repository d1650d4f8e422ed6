// @ts-check
// Describes the stored data that a change of options would drop, so that its dialog can ask first.

import { BYTES, COUNT, MILLISECONDS, SECONDS, formatAmount } from "./fields.js";

/**
 * The values by which a broker drops data. Null, or no value, is no limit.
 * @typedef {object} Limits
 * @property {number | null} [ttlMs]
 * @property {number | null} [retentionSeconds]
 * @property {number | null} [queueExpiresMs]
 * @property {number | null} [groupExpiresMs]
 * @property {number | null} [evictionLength] The length at which the oldest messages are dropped.
 * @property {number | null} [evictionBytes]
 *
 * @typedef {object} Policy
 * @property {string} name
 * @property {string} pattern
 * @property {"all" | "ephemeral" | "durable"} class
 * @property {number} priority
 * @property {Record<string, number>} definition
 */

/** @type {[keyof Limits, (value: number) => string][]} */
const EFFECTS = [
  [
    "ttlMs",
    (ms) =>
      ms === 0
        ? "All stored messages expire now, and so does each new one that no consumer is waiting for."
        : `Stored messages that are older than ${formatAmount(ms, MILLISECONDS)} expire now.`,
  ],
  ["retentionSeconds", (s) => `Consumed messages that are older than ${formatAmount(s, SECONDS)} are deleted.`],
  [
    "queueExpiresMs",
    (ms) => `A queue that has no consumer for ${formatAmount(ms, MILLISECONDS)} is deleted, with its messages.`,
  ],
  [
    "groupExpiresMs",
    (ms) => `A group that is unused for ${formatAmount(ms, MILLISECONDS)} is deleted, with its pending messages.`,
  ],
  ["evictionLength", (count) => `A push drops the oldest messages beyond ${formatAmount(count, COUNT)}.`],
  ["evictionBytes", (size) => `A push drops the oldest messages beyond ${formatAmount(size, BYTES)}.`],
];

/**
 * Returns a sentence for each limit that is new or lower.
 * @param {Limits} before
 * @param {Limits} after
 * @returns {string[]}
 */
export const losses = (before, after) =>
  EFFECTS.flatMap(([name, describe]) => {
    const value = after[name];
    return value != null && value < (before[name] ?? Infinity) ? [describe(value)] : [];
  });

/**
 * @param {Policy} policy
 * @returns {Limits}
 */
const limitsOf = ({ definition }) => ({
  ttlMs: definition["message-ttl"],
  retentionSeconds: definition.retentionSeconds || null,
  queueExpiresMs: definition.expires,
  groupExpiresMs: definition.groupExpiresMs,
});

/**
 * The losses if `policy` stops applying to a queue. Only the broker can match patterns, so this
 * names every policy that might take its place.
 * @param {Policy} policy
 * @param {Policy[]} policies In order of precedence.
 * @returns {string[]}
 */
export function fallbackLosses(policy, policies) {
  const lower = policies.slice(policies.findIndex(({ name }) => name === policy.name) + 1);
  return lower
    .filter((other) => other.class === policy.class || [other.class, policy.class].includes("all"))
    .flatMap((other) =>
      losses(limitsOf(policy), limitsOf(other)).map((loss) => `Where the policy ${other.name} takes over: ${loss}`),
    );
}

/**
 * The losses of saving `after`.
 * @param {Policy | undefined} before Nothing for a new policy.
 * @param {Policy} after
 * @param {Policy[]} policies The stored ones, in order of precedence.
 * @returns {string[]}
 */
export function policyLosses(before, after, policies) {
  if (!before) return losses({}, limitsOf(after));
  const coversSameQueues =
    before.pattern === after.pattern && before.class === after.class && before.priority === after.priority;
  if (coversSameQueues) return losses(limitsOf(before), limitsOf(after));
  return [...losses({}, limitsOf(after)), ...fallbackLosses(before, policies)];
}

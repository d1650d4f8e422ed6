// Replays and deletes many dead letters, and reports how many were handled.

import { html } from "./vendor/preact.js";
import { call, get, url, withQuery } from "./api.js";
import { Action, counted, groupLabel, time, visible } from "./components.js";

const letters = (count) => counted(count, "dead letter");

const orphanNote = (count) =>
  count > 0 && html`<p class="notice">Deleted groups have ${letters(count)}, which will stay.</p>`;

export const REPLAY = {
  verb: "Replay",
  past: "Replayed",
  effect: "Each message is delivered again to the group in which it failed.",
  rowNote: "A dead letter that has no group, such as that of a timer, reaches every group of its queue.",
  // Replaying those of a deleted group would repeat messages that other groups have completed.
  leavesOrphans: true,
  one: (row) => call("POST", url`dlq/${row.id}/replay`, {}),
  async matching(filter) {
    const body = Object.fromEntries(Object.entries(filter).filter(([, value]) => value));
    const { replayed, duplicates, more } = await call("POST", "dlq/replay", body);
    return { count: replayed, duplicates, more };
  },
};

export const DELETE = {
  verb: "Delete",
  past: "Deleted",
  destructive: true,
  effect: "This cannot be undone.",
  rowNote: "Other groups keep their dead letters of the same messages.",
  one: (row) => call("DELETE", url`messages/${row.partitionId}/${row.transactionId}?id=${row.id}`),
  async matching(filter) {
    const { deleted, more } = await call("DELETE", withQuery("dlq", filter));
    return { count: deleted, more };
  },
};

async function runSelected(operation, rows, { onProgress, signal }) {
  let done = 0;
  let gone = 0;
  const errors = [];
  for (const [index, row] of rows.entries()) {
    if (signal.aborted) break;
    onProgress(index, rows.length);
    try {
      await operation.one(row);
      done += 1;
    } catch (error) {
      if (error.status === 404) gone += 1;
      else errors.push(error.message);
    }
  }
  const warnings = [
    gone && `${gone} had already been replayed or deleted.`,
    errors.length && `${errors.length} failed: ${errors[0]}`,
  ];
  return { summary: `${operation.past} ${done} of ${letters(rows.length)}.`, warnings: warnings.filter(Boolean) };
}

async function runMatching(operation, filter, total, { onProgress, signal }) {
  let done = 0;
  let duplicates = 0;
  const warnings = [];
  try {
    while (!signal.aborted) {
      onProgress(done, total);
      const step = await operation.matching(filter);
      done += step.count;
      duplicates += step.duplicates ?? 0;
      if (!step.more || !step.count) break;
    }
  } catch (error) {
    warnings.push(`Stopped by an error: ${error.message}`);
    // Without a response, the last request may have been committed.
    if (!error.status) warnings.push("The count may be too low.");
  }
  const left = await get(withQuery("dlq", { ...filter, limit: 1 })).catch(() => ({}));
  if (left.total) warnings.push(`Still stored: ${letters(left.total)}.`);
  const repeated = duplicates
    ? ` ${duplicates.toLocaleString()} of them were duplicates, which were not appended again.`
    : "";
  return { summary: `${operation.past} ${done.toLocaleString()} of ${letters(total)}.${repeated}`, warnings };
}

export function SelectedAction({ operation, rows: selected }) {
  const rows = selected.filter((row) => !(operation.leavesOrphans && row.orphaned));
  return html`<${Action} label=${`${operation.verb} selected`}
    destructive=${operation.destructive} run=${(_, control) => runSelected(operation, rows, control)}>
    <p>${operation.verb} <b>${letters(rows.length)}</b>? ${operation.effect}</p>
    ${orphanNote(selected.length - rows.length)}
    <p class="muted">${operation.rowNote}</p>
  <//>`;
}

/** Also names the filters that are empty, so that one that is missing is noticed. */
const scopeOf = ({ queue, consumerGroup, partition, from, to }) => html`<dl class="fields">
  <dt>Queue</dt><dd>${queue ? visible(queue) : html`<b>All queues</b>`}</dd>
  <dt>Group</dt><dd>${consumerGroup ? groupLabel(consumerGroup) : html`<b>All groups</b>`}</dd>
  <dt>Partition</dt><dd>${partition ? visible(partition) : html`<b>All partitions</b>`}</dd>
  <dt>Failed</dt><dd>${from && html`from ${time(from)} `}${to && html`before ${time(to)}`}${!from && !to && html`<b>At any time</b>`}</dd>
</dl>`;

export function MatchingAction({ operation, filter }) {
  async function prepare() {
    const { messages, total: matches } = await get(withQuery("dlq", { ...filter, limit: 50 }));
    if (!matches) throw new Error("No dead letters match.");
    // Excludes later failures. Otherwise a replay would never end while a worker rejects its messages.
    const newestMs = Math.max(...messages.map((row) => Date.parse(row.failedAt)));
    const bounded = { ...filter, to: new Date(newestMs + 1).toISOString() };
    const orphans = operation.leavesOrphans
      ? (await get(withQuery("dlq", { ...bounded, orphaned: true, limit: 1 }))).total
      : 0;
    const total = Math.max(matches - orphans, 0);
    return {
      run: (_, control) => runMatching(operation, bounded, total, control),
      children: html`<p>${operation.verb} <b>${letters(total)}</b>? ${operation.effect}</p>
        ${scopeOf(filter)}
        ${orphanNote(orphans)}
        <p class="muted">Messages that fail from now on are not included.</p>`,
    };
  }
  return html`<${Action} label=${`${operation.verb} all`} destructive=${operation.destructive} prepare=${prepare} />`;
}

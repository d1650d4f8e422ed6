// The members of a service or topic, and their changes.

import { Feed } from "./consumers.js";
import { GAP } from "./frames.js";
import { checkReceived, parseJson } from "./payloads.js";
import { Backoff } from "./timers.js";

/** One member's label must not make the others unreadable. */
export function toMember({ id, kind, label, subject }, connection) {
  const member = { id, kind, label: null, subject: subject ?? undefined };
  try {
    member.label = checkReceived(label);
  } catch (error) {
    connection.report(error);
  }
  return member;
}

export class MemberWatch extends Feed {
  /** By id, as of the last event. */
  members = new Map();
  #isStale = true;
  #backoff = new Backoff();
  #listMembers;

  constructor(connection, name, listMembers) {
    super(connection, { op: "watch", queue: name });
    this.#listMembers = listMembers;
  }

  async read() {
    while (!this.hasEnded) {
      try {
        const value = await (this.#isStale ? this.#list() : this.#follow(this.take()));
        if (value && !this.hasEnded) return { value, done: false };
      } catch (error) {
        this.#isStale = true;
        // The connection reports its own errors.
        if (error.status) this.reportOnce(error);
      }
    }
    return { done: true };
  }

  async #list() {
    await this.#backoff.wait();
    const members = await this.#listMembers();
    this.members = new Map(members.map((member) => [member.id, member]));
    this.#isStale = false;
    return { type: "list", members };
  }

  /** Applies a change, which the list may already include. */
  #follow(item) {
    if (!item) return this.changed();
    this.#isStale = item === GAP;
    const { joined, left } = this.#isStale ? {} : parseJson(item.text);
    if (joined && !this.members.has(joined.id)) {
      const member = toMember(joined, this.connection);
      this.members.set(member.id, member);
      return { type: "joined", member };
    }
    const member = this.members.get(left);
    if (this.members.delete(left)) return { type: "left", member };
  }
}

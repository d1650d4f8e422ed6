// The page of docs/guides/browsers.md. backend.js serves it.

import { Client } from "queen-rpc";
import { brokerUrl } from "/config.js";

const MESSAGES_MAX = 200;
const find = (selector) => document.querySelector(selector);
const showStatus = (text) => (find("[role=status]").textContent = text);
const showError = (error) => (find("[role=alert]").textContent = error.message);
// Other users choose the text, so it must never be parsed as HTML.
const listItem = (text) => Object.assign(document.createElement("li"), { textContent: text });

function showMessage(text) {
  const list = find("#messages");
  list.append(listItem(text));
  if (list.children.length > MESSAGES_MAX) list.firstElementChild.remove();
}

async function fetchToken() {
  const response = await fetch(`/token${location.search}`, { method: "POST" });
  if (!response.ok) throw new Error(await response.text());
  return response.text();
}

const client = new Client(brokerUrl, {
  token: fetchToken,
  onConnected() {
    showStatus("Connected");
    find("[role=alert]").replaceChildren();
  },
  onDisconnected: () => showStatus("Connecting…"),
  onError: showError,
});

async function greet() {
  find("#greeting").textContent = await client.request("greeter", null);
}

async function send(event) {
  event.preventDefault();
  await client.publish("room:lobby", find("input").value);
  find("form").reset();
  find("[role=alert]").replaceChildren();
}

async function showMessages() {
  const onGap = () => showMessage("Some messages may be missing.");
  const messages = await client.subscribe("room:lobby", { withSubject: true, onGap });
  find("button").disabled = false;
  for await (const { subject, payload } of messages) {
    if (subject && typeof payload === "string") showMessage(`${subject}: ${payload}`);
  }
}

async function showMembers() {
  const watch = await client.watchMembers("room:lobby");
  for await (const _event of watch) {
    const users = new Set(watch.members.flatMap(({ subject }) => subject ?? []));
    find("#members").replaceChildren(...[...users].sort().map(listItem));
  }
}

find("form").onsubmit = (event) => send(event).catch(showError);
for (const start of [greet, showMessages, showMembers]) start().catch(showError);

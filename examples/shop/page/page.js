import { Client } from "/queen-rpc/client.js";

const find = (selector) => document.querySelector(selector);
const form = find("form");
const money = (cents) => `€${(cents / 100).toFixed(2)}`;
const cart = () => ({ item: find("[name=item]").value, count: Number(form.count.value), country: form.country.value });
const showError = (error) => (find("[role=alert]").textContent = error.message);
window.onunhandledrejection = (event) => showError(event.reason);

/** `append` inserts strings as text, never as HTML. */
function element(tag, ...children) {
  const node = document.createElement(tag);
  node.append(...children);
  return node;
}
const row = (...cells) => element("li", ...cells.map((cell) => element("span", cell)));

async function api(method, path, body, headers) {
  const options = { method, body: JSON.stringify(body), headers: { "content-type": "application/json", ...headers } };
  const response = await fetch(`/api/${path}`, options);
  if (!response.ok) throw new Error((await response.json()).detail);
  return response.json();
}

/** Returns a function that loads and shows data. It drops a response if a newer load has started. */
function view(load, show) {
  let newest;
  return async () => {
    const loading = (newest = load());
    const data = await loading;
    if (loading === newest) show(data);
  };
}

const showProducts = view(
  () => api("GET", "products"),
  ({ products, cached }) => {
    const rows = Object.values(products).map((tea) => row(tea.name, `${tea.stock} left`, money(tea.cents)));
    find("#products").replaceChildren(...rows);
    find("#source").textContent = cached ? "From the gateway's cache" : "From the database";
    if (cart().item) return;
    find("[name=item]").append(...Object.entries(products).map(([item, tea]) => new Option(tea.name, item)));
    showQuote();
  },
);

const showQuote = view(
  () => api("POST", "quote", cart()),
  ({ total }) => (find("#total").textContent = `${money(total)} with shipping`),
);

const showOrders = view(
  () => api("GET", "orders"),
  (orders) => find("#orders").replaceChildren(...orders.map(orderRow)),
);

function orderRow({ id, item, count, total, state }) {
  const pay = element("button", "Pay");
  pay.onclick = () => api("POST", `orders/${id}/pay`);
  return row(`${count} × ${item}`, money(total), state, state === "held" ? pay : "");
}

// The key stays the same until the order is accepted or the cart changes, so a retry cannot order twice.
let orderKey = crypto.randomUUID();
form.oninput = () => {
  orderKey = crypto.randomUUID();
  find("#total").textContent = find("[role=alert]").textContent = "";
  if (form.checkValidity()) showQuote();
};
form.onsubmit = async (event) => {
  event.preventDefault();
  find("[role=alert]").textContent = "";
  await api("POST", "orders", cart(), { "idempotency-key": orderKey });
  orderKey = crypto.randomUUID();
};

const { user, broker } = await api("POST", "session");
const client = new Client(broker, {
  token: async () => (await api("POST", "session")).token,
  onConnected: () => (find("#status").textContent = `Connected as ${user}`),
  onDisconnected: () => (find("#status").textContent = "Connecting…"),
  onError: showError,
});

find("#ask").onclick = async ({ target }) => {
  target.disabled = true;
  find("#advice").replaceChildren();
  try {
    for await (const word of client.requestStream("advice", cart().item)) find("#advice").append(word);
  } finally {
    target.disabled = false;
  }
};

/** Subscribes before the first load, and loads again after each message or gap. */
async function follow(topic, show) {
  const reload = () => show().catch(showError);
  const changes = await client.subscribe(topic, { onGap: reload });
  await reload();
  for await (const _change of changes) await reload();
}

async function showVisitors() {
  const watch = await client.watchMembers("shop");
  for await (const _event of watch) {
    const users = [...new Set(watch.members.flatMap(({ subject }) => subject ?? []))].sort();
    find("#visitors").replaceChildren(...users.map((name) => row(name, name === user ? "you" : "")));
  }
}

follow("shop", showProducts);
follow(`user:${user}`, showOrders);
showVisitors();

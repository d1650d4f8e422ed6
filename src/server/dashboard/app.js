// The page frame. Locations have the form #/section/name/tab.

import { html, render, useEffect, useState } from "./vendor/preact.js";
import { useEvent, useIsTenantIgnored } from "./api.js";
import { Dialog, Header, Links, Pending, SignIn } from "./components.js";
import { Connections } from "./connections.js";
import { DeadLetters, Keys, Namespaces, QueueTimers, TimersPage } from "./data.js";
import { Group, Groups } from "./groups.js";
import { OutageBanner, outageOf, useHealth } from "./health.js";
import { Brokers, Overview } from "./overview.js";
import { Policies } from "./policies.js";
import { Queue, Queues } from "./queues.js";
import { Service, Services } from "./services.js";
import { PausedBanner, Switches } from "./switches.js";
import { Topic, Topics } from "./topics.js";

const titled =
  (View) =>
  ({ title }) =>
    html`<${Header} title=${title} /><${View} />`;

const SECTIONS = [
  { section: "", title: "Overview", List: Overview, Item: Brokers },
  { section: "services", title: "Services", List: Services, Item: Service },
  { section: "topics", title: "Topics", List: Topics, Item: Topic },
  { section: "connections", title: "Connections", List: Connections },
  { section: "ephemeral", title: "Ephemeral queues", List: Queues, Item: Queue },
  { section: "durable", title: "Durable queues", List: Queues, Item: Queue, isDurable: true },
  { section: "groups", title: "Consumer groups", List: titled(Groups), Item: Group, isDurable: true },
  { section: "dlq", title: "Dead letters", List: titled(DeadLetters), isDurable: true },
  { section: "kv", title: "Key-value store", List: Namespaces, Item: Keys, isDurable: true },
  { section: "timers", title: "Timers", List: TimersPage, Item: QueueTimers, isDurable: true },
  { section: "policies", title: "Policies", List: Policies },
  { section: "switches", title: "Pause and resume", List: Switches },
];

const WithoutDatabase = ({ title }) => html`<${Header} title=${title} />
  <p class="card empty">This page needs PostgreSQL, and the broker runs without it. See <code>QUEEN_DURABLE</code> and the <a href="#//Brokers">broker's status</a>.</p>`;

function viewOf({ List, Item, isDurable }, name, health) {
  if (isDurable && !health.last && !health.error) return Pending;
  if (isDurable && health.last?.database === "off") return WithoutDatabase;
  return (name && Item) || List;
}

function parseLocation() {
  try {
    return location.hash.split("/").slice(1).map(decodeURIComponent);
  } catch {
    return [];
  }
}

function setTheme(theme) {
  document.documentElement.dataset.theme = localStorage.theme = theme;
}

function focusSearch(event) {
  if (event.key !== "/" || event.target.closest("input, textarea")) return;
  event.preventDefault();
  document.querySelector("[type=search]")?.focus();
}

const IgnoredTenant = () => html`<div class="banner" role="alert">
  <span><b>The tenant that you have set is ignored</b>, because a proxy replaces it or QUEEN_TENANCY_HEADER is off. These pages may show and change the data of another tenant.</span>
  <${SignIn} label="Change tenant" />
</div>`;

/** The failures and results of actions whose dialogs were closed while they ran. */
function Reports() {
  const [reports, setReports] = useState([]);
  useEvent("action-report", (event) => setReports((earlier) => [...earlier, event.detail]));
  return html`<div class="reports">${reports.map(
    (text, index) => html`<div class="notice">
      <span role="alert">${text}</span><button onClick=${() => setReports(reports.toSpliced(index, 1))}>Dismiss</button>
    </div>`,
  )}</div>`;
}

function App() {
  const [[section, name, tab], setLocation] = useState(parseLocation);
  const [session, setSession] = useState(0);
  const [action, setAction] = useState();
  const [toast, setToast] = useState();
  const [menuOpen, setMenuOpen] = useState(false);
  const health = useHealth();
  const isTenantIgnored = useIsTenantIgnored(session);
  useEvent("hashchange", () => setMenuOpen(false));
  useEvent("hashchange", () => setLocation(parseLocation()));
  useEvent("session-change", () => setSession((count) => count + 1));
  useEvent("action-open", (event) => setAction(event.detail));
  useEvent("action-done", (event) => setToast(event.detail));
  useEvent("keydown", focusSearch);
  useEffect(() => {
    const timer = setTimeout(setToast, 3000);
    return () => clearTimeout(timer);
  }, [toast]);

  const page = SECTIONS.find((one) => one.section === section) ?? SECTIONS[0];
  const { title } = page;
  const links = Object.fromEntries(SECTIONS.map((one) => [one.title, `#/${one.section}`]));
  document.title = `${name ?? title} · queen`;
  return html`<aside class=${menuOpen ? "open" : null}>
      <strong><img src="dashboard/icon.svg" alt="" width="24" />queen</strong>
      <button class="menu" aria-expanded=${menuOpen} onClick=${() => setMenuOpen(!menuOpen)}>Menu</button>
      <${Links} label="Sections" links=${links} current=${title} />
      ${sessionStorage.tenant && !isTenantIgnored && html`<small class="muted">Tenant ${sessionStorage.tenant}</small>`}
      <${SignIn} label="Set token or tenant" />
      <select aria-label="Theme" value=${localStorage.theme} onChange=${(event) => setTheme(event.target.value)}>
        <option value="system">System theme</option><option value="light">Light theme</option><option value="dark">Dark theme</option>
      </select>
    </aside>
    <div>
      <${OutageBanner} health=${health} />
      <${PausedBanner} health=${health} />
      ${isTenantIgnored && html`<${IgnoredTenant} />`}
      <main key=${[session, section, name].join("/")} class=${health.error ? "stale" : null}>
        <${viewOf(page, name, health)} ...${{ section, name, tab, title, health }} />
      </main>
    </div>
    ${action && html`<${Dialog} ...${action} outage=${outageOf(health)} onClose=${() => setAction()} />`}
    <${Reports} />
    <div class="toast" role="status">${toast}</div>`;
}

setTheme(localStorage.theme ?? "system");
render(html`<${App} />`, document.getElementById("app"));

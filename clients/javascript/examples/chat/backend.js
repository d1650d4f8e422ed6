// The backend of docs/guides/browsers.md: it serves the page, issues tokens and runs a service.
// Usage: JWT_SECRET=... node backend.js [URL] [PORT] [TOKEN_LIFETIME_S]

import { createHmac, randomUUID } from "node:crypto";
import { readFile } from "node:fs/promises";
import { createServer } from "node:http";
import { Client } from "queen-rpc";

const [brokerUrl = "http://127.0.0.1:6632", port = 8000, lifetimeS = 600] = process.argv.slice(2);
const secret = process.env.JWT_SECRET;
if (!secret) throw new Error("set JWT_SECRET to that of the broker");

/** Returns a JWT with the algorithm HS256. */
function sign(claims) {
  const encode = (value) => Buffer.from(JSON.stringify(value)).toString("base64url");
  const iat = Math.floor(Date.now() / 1000);
  const parts = [
    { alg: "HS256", typ: "JWT" },
    { ...claims, iat, exp: iat + Number(lifetimeS) },
  ];
  const text = parts.map(encode).join(".");
  return `${text}.${createHmac("sha256", secret).update(text).digest("base64url")}`;
}

function userToken(user) {
  return sign({
    sub: user,
    role: "end-user",
    queen_scope: { ephemeral: { produce: ["greeter", "room:lobby"], consume: ["room:lobby"] } },
  });
}

const claims = { role: "read-write", queen_scope: { ephemeral: { consume: ["greeter"] } } };
const client = new Client(brokerUrl, { token: () => sign(claims) });
await client.serve("greeter", (_payload, { subject }) => `Hello, ${subject}!`, { concurrency: 1 });

// Each user has a secret link. An application would use its own login and session cookie.
const usersByKey = new Map(["ada", "bob"].map((user) => [randomUUID(), user]));

/** Returns the status, content type and body of the response. */
async function route({ pathname, searchParams }) {
  const read = (path) => readFile(new URL(path, import.meta.url));
  const script = (body) => [200, "text/javascript", body];
  if (pathname === "/token") {
    const user = usersByKey.get(searchParams.get("key"));
    if (!user) return [401, "text/plain", "open one of the links that the backend has printed"];
    return [200, "text/plain", userToken(user)];
  }
  if (pathname === "/") return [200, "text/html", await read("index.html")];
  if (pathname === "/page.js") return script(await read("page.js"));
  if (pathname === "/config.js") return script(`export const brokerUrl = ${JSON.stringify(brokerUrl)}`);
  const [, module] = /^\/queen-rpc\/(\w+\.js)$/.exec(pathname) ?? [];
  return module ? script(await read(`../../${module}`)) : [404, "text/plain", "not found"];
}

const origin = `http://localhost:${port}`;
const server = createServer(async (request, response) => {
  try {
    const [status, type, body] = await route(new URL(request.url, origin));
    response.writeHead(status, { "content-type": type, "cache-control": "no-store" }).end(body);
  } catch (error) {
    response.writeHead(error.code === "ENOENT" ? 404 : 400).end();
  }
});
server.listen(port, "127.0.0.1", () => {
  for (const [key, user] of usersByKey) console.log(`${user}: ${origin}/?key=${key}`);
});
await client.run();
server.close().closeAllConnections();

// Serves until SIGTERM or SIGINT, and then finishes its calls. Usage: node worker.js

import { Client } from "queen-rpc";

const client = new Client();
await client.serve("greet", (name) => `Hello, ${name}!`, { concurrency: 1 });
await client.run();

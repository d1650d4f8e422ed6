// Runs jobs that do nothing, and then closes. Arguments: URL QUEUE COUNT.

import { Client } from "../../../clients/javascript/index.js";

const [url, queue, count] = process.argv.slice(2);
const client = new Client(url);
let started = 0;

await new Promise((resolve) => client.work(queue, () => ++started === Number(count) && resolve(), { concurrency: 64 }));
await client.close();

// A plain HTTP server that does not know about the broker. `queen reply shipping --http URL` makes it a worker.

import { createServer } from "node:http";
import { json } from "node:stream/consumers";
import { setTimeout } from "node:timers/promises";

const BODY_BYTES_MAX = 16 * 1024;
const rates = new Map(Object.entries({ DE: 390, JP: 900, US: 750 }));

async function quote(request, response) {
  // The bridge always declares the length.
  if (Number(request.headers["content-length"] ?? Infinity) > BODY_BYTES_MAX) {
    return response.writeHead(413, { connection: "close" }).end();
  }
  const parcel = await json(request).catch(() => null);
  const cents = rates.get(parcel?.country);
  await setTimeout(50); // Stands for a request to a carrier.
  response.writeHead(cents ? 200 : 422, { "content-type": "application/json" });
  response.end(JSON.stringify(cents ? { cents } : { message: "We do not ship there." }));
}

const server = createServer((request, response) => {
  // An unhandled rejection would end the process.
  quote(request, response).catch((error) => {
    console.error(error);
    response.statusCode = 500;
    response.end();
  });
});
process.on("SIGTERM", () => server.close());
server.listen(0, "127.0.0.1", () => console.log(`http://127.0.0.1:${server.address().port}/`));

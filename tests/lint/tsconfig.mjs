// Prints the configuration with which tsc checks new files. It belongs next to the node_modules of tests/lint.sh.
// Usage, from the root of the repository: node tsconfig.mjs node|browser|k6 FILE...

import { resolve } from "node:path";

const GLOBALS = {
  // The library and its examples also run in browsers.
  node: { types: ["node"], lib: ["es2024", "esnext.disposable", "esnext.typedarrays", "dom"] },
  browser: { types: [], lib: ["es2024", "esnext.typedarrays", "dom"] },
  k6: { types: ["k6", resolve("tests/lint/k6.d.ts")], lib: ["es2024"] },
};

const [runtime, ...files] = process.argv.slice(2);
const declarations = [resolve("clients/javascript/index.d.ts")];
const compilerOptions = {
  allowJs: true,
  // Only the files with `// @ts-check` are checked, and not the older ones that they import.
  checkJs: false,
  strict: true,
  noEmit: true,
  target: "es2024",
  module: "preserve",
  moduleDetection: "force",
  ...GLOBALS[runtime],
  paths: {
    "queen-rpc": declarations,
    "/queen-rpc/client.js": declarations,
    "*": ["./node_modules/@types/*", "./node_modules/*"],
  },
};
console.log(JSON.stringify({ compilerOptions, files: files.map((file) => resolve(file)) }, null, 2));

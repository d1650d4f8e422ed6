// k6 has a console, which @types/k6 does not declare.

declare const console: Record<"debug" | "error" | "info" | "log" | "warn", (...values: unknown[]) => void>;

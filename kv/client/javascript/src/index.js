// A client for the transactional keys of Skerry, over its HTTP API. docs/use/javascript.md is the guide, and
// skerry.d.ts describes the API.

export { Client } from "./client.js";
export * from "./errors.js";

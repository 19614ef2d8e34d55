// The API of the package. The code in src/ takes its signatures from this file, and tsc checks it against them.

/// <reference types="node" />

import type { ConnectionOptions } from "node:tls";

/** A key or value. Text is stored as UTF-8. */
export type Data = string | Uint8Array;

export type Pair = [key: Buffer, value: Buffer];

export interface ClientOptions {
  /** For how many seconds a request tries the nodes. The default is 10. */
  timeout?: number;
  /** A keyspace other than `DEFAULT`, with API version 2. */
  keyspace?: string;
  /** The cluster's authority as `ca`, and the client's `cert` and `key`. */
  tls?: ConnectionOptions;
}

/** The keys from `start` up to, but without, `end` that begin with `prefix`. */
export interface RangeOptions {
  start?: Data;
  end?: Data;
  prefix?: Data;
}

export interface ScanOptions extends RangeOptions {
  limit?: number;
  reverse?: boolean;
  /** Makes all values empty. */
  keysOnly?: boolean;
}

export interface TransactionOptions {
  /** The default is `"serializable"`. */
  isolation?: "serializable" | "snapshot";
  /**
   * For how many seconds the transaction runs again after its first conflict. The default is the client's timeout. A
   * longer one also gives a large commit more time.
   */
  timeout?: number;
}

export interface WatchOptions extends RangeOptions {
  /** `"now"` (the default), `"snapshot"`, a timestamp, or the token of an event. */
  since?: string | bigint;
  /** With a name, the cluster keeps the history that the watch needs for a day. */
  name?: string;
  /** Ends the watch, which then throws the signal's reason. */
  signal?: AbortSignal;
}

/** In the range of an event, an empty `end` is unbounded. */
export type WatchEvent = {
  timestamp: bigint;
  /** Pass it to `watch` as `since` to continue after this event. Every checkpoint has one. */
  token: string | undefined;
} & (
  | { type: "commit"; changes: [key: Buffer, value: Buffer | undefined][] }
  | { type: "deleteRange"; start: Buffer; end: Buffer }
  | { type: "reload"; start: Buffer; end: Buffer; pairs: Pair[] }
  | { type: "checkpoint" }
);

/** A client for transactional keys. Idle connections do not keep the process alive. */
export class Client {
  /** `nodes` are the URLs of schedulers or nodes, in the order in which to try them. */
  constructor(nodes: string | readonly string[], options?: ClientOptions);

  /** Returns the value of a key, or `undefined` if it does not exist. */
  get(key: Data): Promise<Buffer | undefined>;
  /** Returns the value of each key in one snapshot, in the same order. */
  getMany(keys: readonly Data[]): Promise<(Buffer | undefined)[]>;
  /** Iterates over a range. All pages come from one snapshot. */
  scan(options?: ScanOptions): AsyncGenerator<Pair, void>;
  put(key: Data, value: Data): Promise<void>;
  delete(key: Data): Promise<void>;
  /** Adds to a decimal value of 64 bits, and returns the sum. A missing key counts as 0. */
  add(key: Data, delta: number | bigint): Promise<bigint>;
  /**
   * Runs `work`, commits its writes, and returns its result. After a conflict, `work` runs again. If it throws, nothing
   * is written.
   */
  transaction<T>(work: (txn: Transaction) => T | Promise<T>, options?: TransactionOptions): Promise<T>;
  /** Resolves once the watch is open. It resumes by itself after a failure, and ends when the loop over it is left. */
  watch(options?: WatchOptions): Promise<AsyncGenerator<WatchEvent, void>>;
  /** Closes all connections, including those of watches. */
  close(): void;
}

/** Reads one snapshot, and its own writes. The writes take effect when it commits. */
export interface Transaction {
  get(key: Data): Promise<Buffer | undefined>;
  getMany(keys: readonly Data[]): Promise<(Buffer | undefined)[]>;
  /** Sees the writes that the transaction made before this call. */
  scan(options?: ScanOptions): AsyncGenerator<Pair, void>;
  put(key: Data, value: Data): void;
  delete(key: Data): void;
  /** Adds to a decimal value without reading it. A missing key counts as 0. */
  add(key: Data, delta: number | bigint): void;
}

/** The base of all errors. Each but `UnknownOutcomeError` means that nothing was written, or ever will be. */
export class SkerryError extends Error {}
/** The write may have been applied, or may still be. */
export class UnknownOutcomeError extends SkerryError {}
/** No node served the request in time. */
export class UnavailableError extends SkerryError {}
/** Other transactions kept changing the same keys until the time was up. */
export class ConflictError extends SkerryError {
  /** The key of the last conflict, if it is known. */
  key: Buffer | undefined;
}
/** The key, value or transaction does not fit into one request. */
export class TooLargeError extends SkerryError {}
/** Garbage collection has removed the versions that a snapshot or a watch needs. */
export class TooOldError extends SkerryError {}
/** The client may not use these keys, or the keyspace does not exist. */
export class ForbiddenError extends SkerryError {}
/** A quota is exceeded, or the disks are full. */
export class StorageFullError extends SkerryError {}
/** The request cannot succeed, such as an addition to a value that is not a number. */
export class InvalidRequestError extends SkerryError {}
/** The client was closed, or the transaction has ended. */
export class ClosedError extends SkerryError {}

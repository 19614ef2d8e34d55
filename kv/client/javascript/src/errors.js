// The errors that callers see. skerry.d.ts says what each means.

export class SkerryError extends Error {
  get name() {
    return this.constructor.name;
  }
}

export class ConflictError extends SkerryError {
  /** @type {Buffer | undefined} */
  key;
}

export class UnknownOutcomeError extends SkerryError {}
export class UnavailableError extends SkerryError {}
export class TooLargeError extends SkerryError {}
export class TooOldError extends SkerryError {}
export class ForbiddenError extends SkerryError {}
export class StorageFullError extends SkerryError {}
export class InvalidRequestError extends SkerryError {}
export class ClosedError extends SkerryError {}

// Compiles only if skerry.d.ts declares exactly what the code exports. tsc also checks that code, with `checkJs`.

import * as declared from "../skerry.js";
import * as actual from "../src/index.js";
import { Transaction } from "../src/transaction.js";

/** Drops the private members of a class, which no declaration could match. */
type Public<T> = { [Name in keyof T]: T[Name] };
type Same<A, B> = [A, B, keyof A, keyof B] extends [B, A, keyof B, keyof A] ? true : false;
type Instances<Module> = {
  [Name in keyof Module]: Module[Name] extends new (...args: infer Args) => infer Instance
    ? [Args, Public<Instance>]
    : Module[Name];
};

export const exportsMatch: Same<Instances<typeof actual>, Instances<typeof declared>> = true;
export const transactionsMatch: Same<Public<Transaction>, declared.Transaction> = true;

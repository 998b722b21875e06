// A client for kvs. index.d.ts describes it, and tsc checks the modules against that description.

export { Client } from './client.js';
export { KvsError } from './error.js';
export { ABSENT, UNKNOWN } from './reports.js';

import { Client } from 'kvs-client';

const db = new Client(); // reads KVS_URL, KVS_CA and KVS_TOKEN
const entry = await db.read('strong/stage');
const swap = await db.cas('strong/stage', entry?.version, 'blue');
if (swap.swapped) {
  console.log('swapped: true');
} else {
  console.log('current value:', swap.value);
}

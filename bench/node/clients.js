// Redlock clients of Node.js, measured as those of Python are.
//
//     node clients.js pairs CLIENT SECONDS PREFIX PORT...
//     node clients.js turns CLIENT NAME PORT...
//
// `pairs` takes and releases locks that are free, one after the other, and prints pairs per second,
// the 50th and 99th percentile and the processor time of a pair in microseconds, and how many failed.
// `turns` holds the lock for the seconds on each line of stdin, for `bench/scenarios/handover.py`.

import { createInterface } from "node:readline";
import Redis from "ioredis";
import Redlock from "redlock";
import { RedlockMutex } from "redis-semaphore";

const TTL = 10_000;
const WAIT = 5_000;

// Each entry takes the connections and returns acquire(name, wait), which returns a release function.
const CLIENTS = {
  "node-redlock"(masters) {
    const once = new Redlock(masters, { retryCount: 0 });
    const waiting = new Redlock(masters, { retryCount: WAIT / 200 }); // it retries every 200 ms
    return async (name, wait) => {
      const lock = await (wait ? waiting : once).lock(name, TTL);
      return () => lock.unlock();
    };
  },
  "redis-semaphore"(masters) {
    return async (name, wait) => {
      const attempts = wait ? Infinity : 1;
      const options = { lockTimeout: TTL, acquireTimeout: WAIT, acquireAttemptsLimit: attempts };
      const mutex = new RedlockMutex(masters, name, options);
      await mutex.acquire();
      return () => mutex.release();
    };
  },
};

const now = () => Number(process.hrtime.bigint()) / 1e9; // the clock of Python's time.monotonic()

async function pairs(acquire, seconds, prefix) {
  const took = [];
  let failed = 0;
  let count = 0;
  const pair = async () => {
    try {
      await (await acquire(`${prefix}${1_000_000 + count++}`, false))();
    } catch {
      failed += 1;
    }
  };
  const warm = now() + 2 * seconds; // lets the JIT compiler work first
  while (now() < warm) await pair();
  failed = 0;
  const cpu = process.cpuUsage();
  const start = now();
  let end = start;
  while (end - start < seconds) {
    const began = end;
    await pair();
    end = now();
    took.push(end - began);
  }
  const { user, system } = process.cpuUsage(cpu);
  const good = took.length - failed;
  took.sort((a, b) => a - b);
  const at = (share) => took[Math.floor(took.length * share)] * 1e6;
  console.log(good / (end - start), at(0.5), at(0.99), (user + system) / took.length, failed);
}

async function turns(acquire, name) {
  for await (const line of createInterface({ input: process.stdin })) {
    const release = await acquire(name, true);
    console.log(now());
    await new Promise((done) => setTimeout(done, Number(line) * 1000));
    console.log(now());
    await release();
  }
}

const [what, client, ...rest] = process.argv.slice(2);
const ports = rest.splice(what === "pairs" ? 2 : 1);
const masters = ports.map((port) => new Redis(Number(port), "127.0.0.1"));
const acquire = CLIENTS[client](masters);
await (what === "pairs" ? pairs(acquire, Number(rest[0]), rest[1]) : turns(acquire, rest[0]));
for (const master of masters) master.disconnect();

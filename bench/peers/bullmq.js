// BullMQ has no worker command, so this script is both the worker and the counterpart of producer.py.
// Tuned, it runs 100 jobs at a time and keeps no finished jobs.

const { randomBytes } = require("node:crypto");
const fs = require("node:fs");
const { setTimeout: pause } = require("node:timers/promises");
const { Queue, Worker } = require("bullmq");

const BATCH_SIZE = 1000;
const BULK_FACTOR = 10;
const DIGITS = 8;
const PAUSE_MS = 10;
const SETTLE_MS = 200;

const [role, count, size] = process.argv.slice(2);
const isTuned = process.env.BENCH_SETTINGS === "tuned";
const { hostname, port } = new URL(process.env.BENCH_URL);
const connection = { host: hostname, port: Number(port), maxRetriesPerRequest: null };
const opts = isTuned ? { removeOnComplete: true, removeOnFail: true } : {};
const times = fs.openSync(process.env.BENCH_TIMES, "r+");
const slot = Buffer.alloc(8);

// Node cannot map a file, so recording a call costs a system call.
async function work(job) {
  slot.writeBigInt64LE(process.hrtime.bigint());
  fs.writeSync(times, slot, 0, 8, 8 * Number(job.data.slice(0, DIGITS)));
}

function payloads(total) {
  const filler = randomBytes(Number(size)).toString("base64").slice(0, size - DIGITS);
  return Array.from({ length: total }, (_, number) => String(number).padStart(DIGITS, "0") + filler);
}

async function sendEach(queue, items) {
  for (const data of items) await queue.add("work", data, opts);
}

async function sendAll(queue, items) {
  for (let start = 0; start < items.length; start += BATCH_SIZE) {
    await queue.addBulk(items.slice(start, start + BATCH_SIZE).map((data) => ({ name: "work", data, opts })));
  }
}

async function rate(queue, send, items) {
  const started = performance.now();
  await send(queue, items);
  return (1000 * items.length) / (performance.now() - started);
}

const roles = {
  fill: (queue) => sendAll(queue, payloads(count)),
  async rates(queue) {
    await sendAll(queue, payloads(50));
    const single = await rate(queue, sendEach, payloads(count));
    return { single, bulk: await rate(queue, sendAll, payloads(count * BULK_FACTOR)) };
  },
  async trickle(queue) {
    const sent = [];
    for (const data of payloads(count)) {
      sent.push(Number(process.hrtime.bigint()));
      await sendEach(queue, [data]);
      while (fs.readSync(times, slot, 0, 8, 0) && !slot.readBigInt64LE()) await pause(SETTLE_MS);
      await pause(PAUSE_MS);
    }
    return sent;
  },
};

if (role === "work") {
  new Worker("bench", work, { connection, ...(isTuned && { concurrency: 100 }) });
} else {
  roles[role](new Queue("bench", { connection })).then((result) => {
    process.stdout.write(JSON.stringify(result ?? null) + "\n", () => process.exit(0));
  });
}

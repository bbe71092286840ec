// BullMQ on Node: one worker, `addBulk`, completed jobs are not kept. The roles of peers/__init__.py.

const { Queue, Worker } = require("bullmq");

const SLOTS = 100;
const BATCH_SIZE = 1000;
const PAUSE_MS = 10;
const PAYLOAD = "x".repeat(64);
const [role, url, given] = process.argv.slice(2);
const count = Number(given);
const connection = { path: url.replace("unix://", ""), maxRetriesPerRequest: null };
const options = { removeOnComplete: true, removeOnFail: true };
const seconds = (started) => Number(process.hrtime.bigint() - started) / 1e9;
const pause = (ms) => new Promise((resolve) => setTimeout(resolve, ms));

const stamp = () => process.hrtime.bigint().toString().padStart(64, "0");

function exit_with(result) {
  process.stdout.write(JSON.stringify(result) + "\n", () => process.exit(0));
}

async function work() {
  let left = count;
  let first;
  let took;
  let ended;
  const ms = [];
  const done = new Promise((resolve) => (ended = resolve));
  const handle = async (job) => {
    if (role === "idle") ms.push(Number(process.hrtime.bigint() - BigInt(job.data)) / 1e6);
    first ??= process.hrtime.bigint();
    left -= 1;
    if (left === 0) {
      took = seconds(first);
      ended();
    }
  };
  const worker = new Worker("bench", handle, { connection, concurrency: SLOTS });
  if (role === "idle") {
    await worker.waitUntilReady();
    await pause(1000);
    process.stdout.write("ready\n");
  }
  await done;
  await pause(300);
  exit_with(role === "idle" ? { seconds: took, ms: ms.slice(1) } : { seconds: took });
}

async function send() {
  const queue = new Queue("bench", { connection });
  await queue.add("job", stamp(), options);
  const started = process.hrtime.bigint();
  if (role === "bulk") {
    for (let start = 1; start < count; start += BATCH_SIZE) {
      const size = Math.min(BATCH_SIZE, count - start);
      await queue.addBulk(Array.from({ length: size }, () => ({ name: "job", data: PAYLOAD, opts: options })));
    }
  } else {
    for (let at = 0; at < count; at += 1) {
      if (role === "send") await pause(PAUSE_MS);
      await queue.add("job", role === "send" ? stamp() : PAYLOAD, options);
    }
  }
  exit_with({ seconds: seconds(started) });
}

role === "work" || role === "idle" ? work() : send();

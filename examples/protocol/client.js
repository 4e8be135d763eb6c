// Fits y = x·w + b to rows x…,y, with only amqplib and @msgpack/msgpack (docs/protocol.md).
const { randomUUID } = require("node:crypto"), { readFileSync } = require("node:fs");
const { decode, encode } = require("@msgpack/msgpack");
const amqp = require("amqplib");

const [, , address, file, prefix = "fluffle"] = process.argv;
const url = new URL(address), name = decodeURIComponent(url.username);
url.searchParams.set("heartbeat", 0); // a training blocks Node's only thread
const rows = readFileSync(file, "utf8").trim().split("\n").map((row) => row.split(",").map(Number));
const x = rows.map((row) => [...row.slice(0, -1), 1]), y = rows.map((row) => row.at(-1));

function update({ run, version, plan: { sends }, tensors, data }) {
  const numbers = new Float32Array(Uint8Array.from(data).buffer);
  const base = [...numbers.slice(0, x[0].length - 1), numbers.at(-1)]; // w, perhaps a gap, and b
  let weights = base;
  for (let step = 0; step < 5; step++) { // your training
    const errors = x.map((row, i) => row.reduce((sum, one, j) => sum + one * weights[j], -y[i]));
    const slope = (j) => errors.reduce((sum, error, i) => sum + error * x[i][j], 0) / y.length;
    weights = weights.map((one, j) => one - 0.1 * slope(j));
  }
  data = Float32Array.from(weights, (one, j) => (sends === "delta" ? one - base[j] : one));
  return Buffer.from(encode({ run, base_version: version, examples: y.length, sends, tensors, data }));
}

const order = ({ run, version, attempt }) => [run.run_started, run.epoch, version, attempt];
const age = (one, other) => order(one).map((n, i) => n - order(other)[i]).find(Boolean) ?? 0;

amqp.connect(url.href, { keepAlive: true, keepAliveDelay: 60_000 }).then(async (connection) => {
  connection.on("close", () => { console.error("the connection has ended"); process.exit(1); });
  const channel = await connection.createChannel();
  const mailbox = `${prefix}.worker.${name}.${randomUUID()}`;
  let model, answered;
  function answer() {
    if (model.final && answered?.run.run_id === model.run.run_id) process.exit(0);
    if (model.final || !model.tensors.length || (answered && age(model, answered) <= 0)) return;
    const sentAs = { userId: name, replyTo: mailbox, persistent: true };
    channel.publish(`${prefix}.submit`, "updates", update(model), sentAs);
    if (!answered) channel.cancel("stream");
    answered = model;
  }
  function receive(delivery) {
    const message = decode(delivery.content);
    channel.ack(delivery);
    if (message.type === "rejection") {
      console.log(`${message.reason}: ${message.detail}`);
      if (!message.harmless) process.exit(1);
    } else if (!model || age(message, model) >= 0) {
      model = message;
      setImmediate(answer); // after the newer models that have arrived, too
    }
  }
  await channel.assertQueue(mailbox, { exclusive: true, durable: false });
  await channel.bindQueue(mailbox, `${prefix}.global-model`, ""); // new models
  await channel.bindQueue(mailbox, `${prefix}.to-sites`, mailbox); // rejections
  await channel.prefetch(10);
  const last = { consumerTag: "stream", arguments: { "x-stream-offset": "last" } };
  await channel.consume(`${prefix}.latest-model`, receive, last); // the model before this start
  await channel.consume(mailbox, receive);
});

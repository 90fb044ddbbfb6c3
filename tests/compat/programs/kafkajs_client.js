// Produces or consumes with kafkajs. test_clients.py describes the JSON input and the output.

const fs = require("fs");
const { CompressionTypes, Kafka, logLevel, Partitioners } = require("kafkajs");

async function produce(kafka, task) {
  const producer = kafka.producer({ idempotent: true, createPartitioner: Partitioners.DefaultPartitioner });
  const headers = Object.fromEntries(task.headers);
  await producer.connect();
  await producer.send({
    topic: task.topic,
    compression: { none: CompressionTypes.None, gzip: CompressionTypes.GZIP }[task.codec],
    messages: task.records.map(([key, value]) => ({ key, value, headers })),
  });
  await producer.disconnect();
}

async function transact(kafka, task) {
  const producer = kafka.producer({ transactionalId: task.transactional_id, idempotent: true, maxInFlightRequests: 1 });
  await producer.connect();
  for (const [value, offset] of [["committed", "1"], ["aborted", "2"]]) {
    const transaction = await producer.transaction();
    const topics = [{ topic: task.topic, partitions: [{ partition: 0, offset }] }];
    await transaction.send({ topic: task.topic, messages: [{ value }] });
    await transaction.sendOffsets({ consumerGroupId: task.group, topics });
    await (value === "committed" ? transaction.commit() : transaction.abort());
  }
  await producer.disconnect();
}

async function consume(kafka, task) {
  const readUncommitted = task.isolation === "read_uncommitted";
  const consumer = kafka.consumer({ groupId: task.group, maxWaitTimeInMs: 200, readUncommitted });
  await consumer.connect();
  await consumer.subscribe({ topics: [task.topic], fromBeginning: true });
  let remaining = task.count;
  await new Promise((resolve, reject) => {
    consumer.on(consumer.events.CRASH, (event) => reject(event.payload.error));
    // kafkajs commits at the end of each batch.
    consumer.on(consumer.events.END_BATCH_PROCESS, () => remaining <= 0 && resolve());
    const eachMessage = async ({ partition, message }) => {
      const headers = Object.entries(message.headers).map(([name, value]) => `${name}=${value}`);
      console.log([partition, message.offset, headers.join(","), message.key, message.value].join("\t"));
      remaining -= 1;
    };
    consumer.run({ eachMessage }).catch(reject);
  });
  await consumer.disconnect();
}

const task = JSON.parse(fs.readFileSync(0, "utf8"));
const security = task.token && {
  ssl: { ca: [fs.readFileSync(task.ca_file, "utf8")] },
  sasl: { mechanism: "plain", username: "kafkajs", password: task.token },
};
const kafka = new Kafka({
  brokers: task.servers.split(","),
  logLevel: logLevel.WARN,
  logCreator: () => (entry) => console.error(JSON.stringify(entry.log)),
  ...security,
});
(task.transactional_id ? transact : task.records ? produce : consume)(kafka, task).catch((error) => {
  console.error(error);
  process.exit(1);
});

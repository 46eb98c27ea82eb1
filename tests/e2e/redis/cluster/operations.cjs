// Runs the operations named on stdin with a cluster client, and prints the result of each.
// Arguments: `ioredis`, `redis-4` or `redis` (which runs only `sockets`), and a cluster port on 127.0.0.1.
const assert = require("node:assert/strict");
const { once } = require("node:events");
const { createServer } = require("node:http");
const { createInterface } = require("node:readline");
const { setTimeout } = require("node:timers/promises");

const [library, port] = process.argv.slice(2);
const seed = { host: "127.0.0.1", port: Number(port) };
const KEYS = Array.from({ length: 16 }, (_, index) => `key:${index}`);
const PATIENCE_MS = 60_000;

const LIBRARIES = {
  ioredis: {
    async connect() {
      const options = { slotsRefreshTimeout: PATIENCE_MS, maxRedirections: 1000, shardedSubscribers: true };
      const client = new (require("ioredis").Cluster)([seed], options).on("error", () => {});
      await once(client, "ready");
      return client;
    },
    masters: (client) => client.nodes("master"),
    scan: async (node) => (await node.scanStream().toArray()).flat(),
    send: (node, command) => node.call(command),
    refresh: (client) => new Promise((done) => client.refreshSlotsCache(done)).then(() => client),
  },
  "redis-4": {
    async connect() {
      // Without `defaults`, version 4 never reconnects to a node from which it has read the slots after a MOVED.
      const client = require("redis-4").createCluster({ rootNodes: [{ socket: seed }], defaults: { socket: {} } });
      await client.on("error", () => {}).connect();
      // Version 4 lists a master once for each of its slot ranges. This is the remedy from docs/reference/redis.md.
      Object.defineProperty(client, "masters", { get: () => [...new Set(client.shards.map((it) => it.master))] });
      return client;
    },
    masters: (client) => Promise.all(client.masters.map((master) => client.nodeClient(master))),
    async scan(node) {
      const keys = [];
      for await (const key of node.scanIterator()) keys.push(key);
      return keys;
    },
    send: (node, command) => node.sendCommand([command]),
    async refresh(client, seedPort) {
      // This library has no public way to read the slots again.
      await client.disconnect();
      seed.port = Number(seedPort);
      return this.connect();
    },
  },
  redis: {
    async connect() {
      const client = require("redis").createCluster({ rootNodes: [{ socket: seed }] });
      await client.on("error", () => {}).connect();
      return client;
    },
  },
};
const adapter = LIBRARIES[library];

// Starts two Socket.IO servers with one socket each, and returns how many sockets each server finds.
async function fetchSockets(create) {
  const servers = [];
  for (const _ of [1, 2]) {
    const web = createServer().listen(0, "127.0.0.1");
    await once(web, "listening");
    const clients = [await adapter.connect(), await adapter.connect()];
    const redisAdapter = require("@socket.io/redis-adapter")[create](...clients);
    const server = new (require("socket.io").Server)(web, { adapter: redisAdapter });
    require("socket.io-client").io(`http://127.0.0.1:${web.address().port}`, { transports: ["websocket"] });
    await once(server, "connection");
    servers.push(server);
  }
  const until = Date.now() + PATIENCE_MS;
  for (const server of servers) {
    while ((await server.of("/").adapter.serverCount()) < 2 && Date.now() < until) await setTimeout(10);
  }
  return (await Promise.all(servers.map((server) => server.fetchSockets()))).flat().length;
}

async function main() {
  let client = await adapter.connect();
  const onMasters = async (run) => Promise.all((await adapter.masters(client)).map(run));
  const operations = {
    fill: async () => (await Promise.all(KEYS.map((key) => client.set(key, "1")))).length,
    async refresh(seedPort) {
      client = await adapter.refresh(client, seedPort);
      return (await adapter.masters(client)).length;
    },
    async scan() {
      const keys = (await onMasters(adapter.scan)).flat();
      assert.equal(keys.length, new Set(keys).size);
      return keys.length;
    },
    count: async () => (await onMasters((node) => adapter.send(node, "DBSIZE"))).reduce((sum, it) => sum + it),
    flush: () => onMasters((node) => adapter.send(node, "FLUSHALL")).then(() => 0),
    sockets: fetchSockets,
  };
  for await (const line of createInterface({ input: process.stdin })) {
    const [name, argument] = line.split(" ");
    console.log(await operations[name](argument));
  }
}

main();

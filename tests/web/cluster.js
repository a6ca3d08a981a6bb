// Runs real nodes and the Azure emulator on loopback. BERTH_BINARY names the program.
'use strict';

const { execFile, spawn } = require('node:child_process');
const { randomInt } = require('node:crypto');
const { once } = require('node:events');
const fs = require('node:fs');
const os = require('node:os');
const path = require('node:path');
const { setTimeout: sleep } = require('node:timers/promises');
const { promisify } = require('node:util');

const BINARY = process.env.BERTH_BINARY ?? '';
const DEPLOY = path.resolve(__dirname, '../../deploy');
const DPS = 'example-dps.azure-devices-provisioning.net';
const SCOPE = '0ne00112233';
const HUBS = { test: 'test-1.azure-devices.net', prod: 'prod-1.azure-devices.net', other: 'prod-2.azure-devices.net' };
const WAIT_MS = 60_000;

/**
 * Repeats `check` until it returns a true value.
 * @template T
 * @param {string} what
 * @param {() => T | Promise<T>} check
 * @returns {Promise<NonNullable<T>>}
 */
async function eventually(what, check) {
  let cause;
  for (const end = Date.now() + WAIT_MS; Date.now() < end; await sleep(100)) {
    try {
      const result = await check();
      if (result) return result;
    } catch (error) {
      cause = error;
    }
  }
  throw new Error(`timed out waiting until ${what}`, { cause });
}

class Cluster {
  dir = fs.mkdtempSync(path.join(os.tmpdir(), 'berth-web-'));
  /** Each cluster has its own loopback addresses, so that it can use fixed ports. */
  subnet = `127.${randomInt(1, 255)}.${randomInt(1, 255)}`;
  /** @type {Map<string, import('node:child_process').ChildProcess>} */
  processes = new Map();
  /** @type {string[][]} */
  nodeArguments = [];
  /** @type {NodeJS.ProcessEnv} */
  env = { BERTH_ENDPOINTS: this.address(0), BERTH_EMULATOR_CONTROL: `${this.subnet}.100:8080`, BERTH_TIMEOUT: '60s' };

  /**
   * @param {number} node
   * @param {number} port
   * @returns {string}
   */
  address(node, port = 7400) {
    return `${this.subnet}.${node + 1}:${port}`;
  }

  /**
   * @param {string} name
   * @param {string} text
   * @returns {string} The file's path.
   */
  write(name, text) {
    fs.writeFileSync(path.join(this.dir, name), text);
    return path.join(this.dir, name);
  }

  /**
   * @param {string} name
   * @returns {string}
   */
  read(name) {
    return fs.readFileSync(path.join(this.dir, name), 'utf8');
  }

  /**
   * Starts a long-running command. Its output goes to NAME.log.
   * @param {string} name
   * @param {string[]} args
   * @returns {void}
   */
  spawn(name, args) {
    const log = fs.openSync(path.join(this.dir, `${name}.log`), 'a');
    this.processes.set(name, spawn(BINARY, args, { cwd: this.dir, env: this.env, stdio: ['ignore', log, log] }));
    fs.closeSync(log);
  }

  /**
   * @param {string} name
   * @returns {Promise<void>}
   */
  async kill(name) {
    const child = this.processes.get(name);
    this.processes.delete(name);
    if (child?.kill('SIGKILL')) await once(child, 'exit');
  }

  /**
   * Runs a command to its end and returns its output.
   * @param {string} line Arguments, separated by spaces.
   * @param {string[]} more Further arguments.
   * @returns {Promise<string>}
   */
  async berth(line, ...more) {
    return (await promisify(execFile)(BINARY, [...line.split(' '), ...more], { cwd: this.dir, env: this.env })).stdout;
  }

  /**
   * @param {string} line
   * @returns {Promise<any>}
   */
  async json(line) {
    return JSON.parse(await this.berth(line, '--json'));
  }

  /**
   * @param {number} count
   * @param {(node: number) => string[]} moreArguments
   * @param {string} config
   * @returns {Promise<void>}
   */
  async startNodes(count, moreArguments = () => [], config = '') {
    // Long timers keep the leader stable on a busy machine.
    const timers = '[raft]\nheartbeat_ms = 300\nelection_min_ms = 1500\nelection_max_ms = 2500\n';
    const file = this.write('berth.toml', timers + config);
    const nodes = [...Array(count).keys()];
    const bootstrap = nodes.map((node) => `n${node + 1}=${this.address(node, 7401)}`).join(',');
    this.nodeArguments = nodes.map((node) => [
      ...['server', '--config', file, '--node-name', `n${node + 1}`, '--data-dir', `n${node + 1}`],
      ...['--bootstrap', bootstrap, '--listen', this.address(node), '--peer-listen', this.address(node, 7401)],
      ...['--http-listen', this.address(node, 7402), ...moreArguments(node)],
    ]);
    await Promise.all(nodes.map((node) => this.startNode(node)));
  }

  /**
   * @param {number} node
   * @returns {Promise<void>}
   */
  async startNode(node) {
    this.spawn(`n${node + 1}`, this.nodeArguments[node]);
    await eventually('the node is ready', async () => (await fetch(`http://${this.address(node, 7402)}/readyz`)).ok);
  }

  /**
   * Starts the emulator and nodes with the example topology, and registers devices on the test hub.
   * @param {{nodes: number, devices: number, moreArguments?: (node: number) => string[]}} options
   * @returns {Promise<void>}
   */
  async startFleet({ nodes, devices, moreArguments }) {
    fs.cpSync(path.join(DEPLOY, 'emulated'), this.dir, { recursive: true, filter: (file) => !file.includes('berth-data') });
    const azure = `${this.subnet}.100:8443`;
    const control = this.env.BERTH_EMULATOR_CONTROL ?? '';
    this.spawn('emulator', ['emulator', '--config', 'emulator.toml', '--listen', azure, '--listen-http', control]);
    await eventually('the emulator runs', () => this.berth('emulator status'));
    await this.berth(`emulator seed ${DPS} ${HUBS.test} ${devices} --prefix meter- --first 1`);
    await this.startNodes(nodes, moreArguments, this.read('berth.toml').replace('127.0.0.1:8443', azure));
    await this.berth('apply -f', path.join(DEPLOY, 'topology.toml'));
    await this.berth(`scope update ${SCOPE} --service-host ${DPS} --credential-ref file:keys/dps`);
    const ids = Array.from({ length: devices }, (_, index) => meter(index + 1));
    await this.berth(`import --hub ${HUBS.test} --scope ${SCOPE}`, this.write('ids.txt', ids.join('\n')));
  }

  /**
   * Adds a caller to access.toml.
   * @param {string} name
   * @param {string} role
   * @returns {Promise<string>} The caller's token.
   */
  async addCaller(name, role) {
    return (await this.berth(`access token ${name} --role ${role} --add-to access.toml`)).trim();
  }

  /** @returns {Promise<void>} */
  async stop() {
    await Promise.all([...this.processes.keys()].map((name) => this.kill(name)));
    fs.rmSync(this.dir, { recursive: true });
  }
}

/**
 * @param {number} number
 * @returns {string}
 */
function meter(number) {
  return `meter-${String(number).padStart(6, '0')}`;
}

module.exports = { Cluster, DPS, HUBS, WAIT_MS, eventually, meter };

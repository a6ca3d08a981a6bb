'use strict';
// Runs the requests of scenarios/apps.py with the Node service SDK.
const { setMaxListeners } = require('events');
const readline = require('readline');
const sdk = require('azure-iothub');
const { Amqp: BaseAmqp } = require('azure-iothub/dist/common-amqp/amqp');
const { Message } = require('azure-iothub/dist/common-core/message');
const { NoRetry } = require('azure-iothub/dist/common-core/retry_policy');

/** @typedef {{host: string, connection: string, token: string | null, websockets: boolean, manual: boolean}} Options */
/** @typedef {{device: string, message_id: string, body: string, properties: Record<string, string>}} Outgoing */

class App {
  disconnects = 0;
  /** @type {Message[]} */
  batches = [];
  /** @type {sdk.Client.ServiceReceiver | undefined} */
  receiver;
  onTokenRequest = () => {};

  /** @param {Options} options */
  constructor(options) {
    this.options = options;
    const transport = options.websockets ? sdk.AmqpWs : sdk.Amqp;
    // By default the SDK accepts each feedback batch on arrival. Only its constructors can turn that off.
    class ManualTransport extends transport {
      /** @param {sdk.Client.TransportConfigOptions} config */
      constructor(config) {
        super(config, new BaseAmqp(false));
      }
    }
    this.client = options.token
      ? sdk.Client.fromTokenCredential(options.host, this, transport)
      : sdk.Client.fromConnectionString(options.connection, options.manual ? ManualTransport : transport);
    this.client.on('disconnect', () => (this.disconnects += 1));
  }

  /** Reports a short lifetime, so that the SDK renews the token every second. */
  async getToken() {
    this.onTokenRequest();
    return { token: String(this.options.token), expiresOnTimestamp: Date.now() + 1500 };
  }

  /** @param {string} token */
  renew(token) {
    this.options.token = token;
    return new Promise((resolve) => (this.onTokenRequest = () => resolve(null)));
  }

  async open() {
    await this.client.open();
  }

  async close() {
    await this.client.close();
  }

  countDisconnects() {
    return this.disconnects;
  }

  disableRetries() {
    this.client.setRetryPolicy(new NoRetry());
  }

  /** @param {Outgoing} outgoing */
  async send({ device, message_id, body, properties }) {
    const message = new Message(Buffer.from(body));
    message.messageId = message_id;
    message.correlationId = `re-${message_id}`;
    for (const [name, value] of Object.entries(properties)) message.properties.add(name, value);
    await this.client.send(device, message);
  }

  async receiveFeedback() {
    if (!this.receiver) {
      this.receiver = await new Promise((resolve, reject) => {
        this.client.getFeedbackReceiver((error, receiver) =>
          error ? reject(error) : resolve(receiver?.on('message', (batch) => this.batches.push(batch))),
        );
      });
    }
    return this.batches.length ? JSON.parse(String(this.batches[0].data)) : null;
  }

  /** @param {'complete' | 'abandon'} outcome */
  async settleFeedback(outcome) {
    await this.receiver?.[outcome](this.batches.splice(0, 1)[0]);
  }

  /** Rejects with the first error that the SDK reports. */
  async receiveFileNotifications() {
    await this.client.open();
    await new Promise((_, reject) => {
      this.client.on('disconnect', ({ reason }) => reject(reason));
      this.client.getFileNotificationReceiver((error, receiver) => (error ? reject(error) : receiver?.on('error', reject)));
    });
  }

  /**
   * Calls a method of an HTTPS client. For a query, returns all pages.
   * @param {'registry' | 'jobs' | 'digitalTwins'} client
   * @param {string} method
   * @param {unknown[]} args
   */
  async https(client, method, ...args) {
    const { connection } = this.options;
    const target = {
      registry: sdk.Registry.fromConnectionString(connection),
      jobs: sdk.JobClient.fromConnectionString(connection),
      digitalTwins: new sdk.DigitalTwinClient(new sdk.IoTHubTokenCredentials(connection)),
    }[client];
    const result = await Reflect.get(target, method).apply(target, args);
    if (method !== 'createQuery') return result?.responseBody ?? result;
    const pages = [];
    while (result.hasMoreResults) pages.push((await result.next(result.continuationToken)).result);
    return pages;
  }
}

/** @type {Map<number, App>} */
const apps = new Map();

/** @param {{app: number, options: Options, method: string, args: unknown[]}} request */
async function handle({ app, options, method, args }) {
  const target = apps.get(app) ?? new App(options);
  apps.set(app, target);
  return Reflect.get(target, method).apply(target, args);
}

// The SDK adds a listener for each concurrent first send.
setMaxListeners(0);
const input = readline.createInterface({ input: process.stdin });
input.on('close', () => process.exit());
input.on('line', async (line) => {
  const request = JSON.parse(line);
  const response = await handle(request).then(
    (result) => ({ result }),
    (error) => ({ error: [error, error.amqpError, error.responseBody].map((part) => part?.description ?? part).join(' | ') }),
  );
  // The SDK's results refer to its clients and sockets.
  console.log(JSON.stringify({ id: request.id, ...response }, (key, value) => (/^_|^httpR/.test(key) ? undefined : value)));
});

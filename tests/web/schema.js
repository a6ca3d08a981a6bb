// Runs schemathesis against a real node. It checks every route against the OpenAPI document that the node serves.
'use strict';

const { spawn } = require('node:child_process');
const { once } = require('node:events');

const { Cluster, HUBS, meter } = require('./cluster.js');

/** Most generated requests name objects that exist, so that successful responses are checked too. */
const CONFIG = `
[dictionaries]
devices = { values = ${JSON.stringify([1, 2, 3, 4, 5].map(meter))} }
hubs = { values = ${JSON.stringify(Object.values(HUBS))} }
places = { values = ["prod-2", "${HUBS.other}"] }
numbers = { values = [1, 2, 3, 4, 5] }
keys = { values = ["contoso.example"] }

[parameters]
"path.device_id" = { dictionary = "devices", probability = 0.7 }
"path.name" = { dictionary = "places", probability = 0.7 }
"path.number" = { dictionary = "numbers", probability = 0.7 }
"path.key" = { dictionary = "keys", probability = 0.7 }
"body.hub" = { dictionary = "hubs", probability = 0.7 }

[generation]
# HTTP allows unknown headers.
allow-extra-parameters = false

[checks]
# A request can match the schema and still be invalid, as with an unknown page token.
positive_data_acceptance.enabled = false
# The deadline header can make any call time out.
not_a_server_error.expected-statuses = ["2xx", "4xx", "504"]

# These streams do not end. api.test.js covers them.
[[operations]]
include-operation-id = ["watch", "watchDevices", "watchMigration"]
enabled = false
`;

/** @returns {Promise<void>} */
async function main() {
  const cluster = new Cluster();
  try {
    await cluster.startFleet({ nodes: 1, devices: 20 });
    for (const first of [6, 8, 10, 12]) {
      await cluster.berth(`migrate create ${meter(first)} ${meter(first + 1)} --to ${HUBS.prod} --wave 1`);
    }
    await cluster.berth(`migrate create --from ${HUBS.test} --percent 50% --to prod-1 --cut-over`);
    const args = [
      ...['--config-file', cluster.write('schemathesis.toml', CONFIG), 'run'],
      // Hypothesis calls `ast.parse`, which is not thread-safe in Python 3.11. A second worker can crash it.
      ...[`http://${cluster.address(0)}/v1/openapi.json`, '--phases', 'coverage,fuzzing', '--workers', '1'],
      ...['--seed', process.env.BERTH_SEED ?? '1', '--max-examples', process.env.BERTH_ROUNDS ?? '8'],
      ...['--suppress-health-check', 'all', '--request-timeout', '60', '--no-color'],
    ];
    const [code] = await once(spawn('schemathesis', args, { cwd: cluster.dir, stdio: 'inherit' }), 'exit');
    process.exitCode = code ?? 1;
  } finally {
    await cluster.stop();
  }
}

main();

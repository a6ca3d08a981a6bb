// The web console in Chromium, against real nodes and the emulator.
//
// BERTH_DEVICES sets the size of the large fleet. BERTH_SCREENSHOTS names a folder for a picture of each checked page.
'use strict';

const assert = require('node:assert/strict');
const { createHash } = require('node:crypto');
const { once } = require('node:events');
const http = require('node:http');
const https = require('node:https');
const { after, before, test } = require('node:test');

const { AxeBuilder } = require('@axe-core/playwright');
const { chromium } = require('playwright-core');

const { Cluster, DPS, HUBS, WAIT_MS, eventually, meter } = require('./cluster.js');

/** @typedef {import('playwright-core').Page} Page */

const MARKUP = '<script>alert(1)</script>"><img src=x onerror=alert(2)>';
const DATE = /\d{4}-\d\d-\d\d \d\d:\d\d:\d\d UTC/;
const DESKTOP = { width: 1280, height: 860 };
const PHONE = { width: 390, height: 844 };
const RULES = ['wcag2a', 'wcag2aa', 'wcag21a', 'wcag21aa', 'wcag22aa', 'best-practice'];
const COLOR_RULES = ['color-contrast', 'link-in-text-block'];
const cluster = new Cluster();
/** Its move needs five minutes to stall, so it starts before the first test. */
const stalling = new Cluster();
/** The name of a website that has pointed it at the plain node of `stalling`. */
const REBOUND_NAME = 'rebound.example';
const STALL_MS = 5 * 60_000;
const base = `https://${cluster.address(0)}/console/`;
/** @type {Record<string, string>} */
const tokens = {};
/** @type {import('playwright-core').Browser} */
let browser;

/**
 * Opens a window. The test fails if a page runs injected code, breaks its policy or contacts another address.
 * @param {import('node:test').TestContext} t
 * @param {string} caller
 * @param {string} url
 * @param {import('playwright-core').BrowserContextOptions} options
 * @returns {Promise<Page>}
 */
async function open(t, caller, url, options = {}) {
  const extraHTTPHeaders = caller ? { authorization: `Bearer ${tokens[caller]}` } : undefined;
  const context = await browser.newContext({ extraHTTPHeaders, viewport: DESKTOP, ignoreHTTPSErrors: true, ...options });
  const page = await context.newPage();
  /** @type {string[]} */
  const problems = [];
  page.setDefaultTimeout(WAIT_MS);
  page.on('dialog', (dialog) => problems.push(`dialog: ${dialog.message()}`));
  page.on('pageerror', (error) => problems.push(error.message));
  page.on('console', (line) => /Content Security Policy/i.test(line.text()) && problems.push(line.text()));
  page.on('request', (request) => request.url().startsWith(new URL('.', url).href) || problems.push(request.url()));
  t.after(async () => {
    await context.close();
    assert.deepEqual(problems, []);
  });
  await page.goto(url);
  return page;
}

/**
 * Runs axe in both color schemes, and checks that nothing needs sideways scrolling at either width.
 * @param {Page} page
 * @param {string} name
 * @returns {Promise<void>}
 */
async function audit(page, name) {
  // A reload in the middle of an analysis would detach the elements that axe is checking.
  const toggle = page.locator('#live:visible');
  const isLive = (await toggle.count()) > 0;
  if (isLive) await toggle.dispatchEvent('click');
  for (const colorScheme of /** @type {const} */ (['dark', 'light'])) {
    await page.emulateMedia({ colorScheme });
    const builder = new AxeBuilder({ page }).setLegacyMode();
    // The schemes differ only in their colors.
    const checker = colorScheme === 'light' ? builder.withTags(RULES) : builder.withRules(COLOR_RULES);
    const { violations } = await checker.analyze();
    const findings = violations.flatMap(({ id, nodes }) => nodes.map((node) => `${id}: ${node.html}`));
    assert.deepEqual(findings, [], `${name}, ${colorScheme}`);
    const folder = process.env.BERTH_SCREENSHOTS;
    for (const viewport of folder || colorScheme === 'light' ? [PHONE, DESKTOP] : []) {
      await page.setViewportSize(viewport);
      const tooWide = await page.locator('html, .card, .scroll').evaluateAll((parts) =>
        parts.filter((part) => part.scrollWidth > part.clientWidth).map((part) => part.ariaLabel ?? part.tagName));
      assert.deepEqual(tooWide, [], `${name} overflows at ${viewport.width} px`);
      const path = `${folder}/${name}-${viewport.width}-${colorScheme}.png`;
      if (folder) await page.screenshot({ path, fullPage: true, caret: 'initial' });
    }
  }
  if (isLive) await toggle.dispatchEvent('click');
}

/**
 * Waits for an element. A failure quotes the page.
 * @param {import('playwright-core').Locator} element
 * @returns {Promise<void>}
 */
async function waitFor(element) {
  await element.first().waitFor().catch(async (error) => {
    assert.fail(`${element} is not on this page:\n${await element.page().locator('main').innerText()}\n${error}`);
  });
}

/**
 * @param {Page} page
 * @param {string | RegExp} text
 * @returns {Promise<void>}
 */
function sees(page, text) {
  return waitFor(page.locator('main').getByText(text).filter({ visible: true }));
}

/**
 * Activates a link or button with the mouse.
 * @param {Page} page
 * @param {string} label
 * @returns {Promise<void>}
 */
function click(page, label) {
  return page.locator('a, button').getByText(label, { exact: true }).first().click();
}

/**
 * Presses Tab until the control with this label has the focus.
 * @param {Page} page
 * @param {string} label
 * @returns {Promise<void>}
 */
async function tabTo(page, label) {
  await waitFor(page.locator('a, button, label').getByText(label, { exact: true }));
  for (let presses = 0; presses < 100; presses++) {
    await page.keyboard.press('Tab');
    const focused = await page.evaluate(() => {
      const control = /** @type {HTMLInputElement} */ (document.activeElement);
      return (control.labels?.[0] ?? control).textContent;
    });
    if (focused === label) return;
  }
  assert.fail(`the keyboard does not reach "${label}"`);
}

/**
 * Activates a link or button with the keyboard.
 * @param {Page} page
 * @param {string} label
 * @returns {Promise<void>}
 */
async function press(page, label) {
  await tabTo(page, label);
  await Promise.all([page.waitForEvent('load'), page.keyboard.press('Enter')]);
}

/**
 * Opens an action's dry run, and confirms it.
 * @param {Page} page
 * @param {string} label
 * @param {typeof click} activate
 * @returns {Promise<void>}
 */
async function confirm(page, label, activate = click) {
  await activate(page, `${label}…`);
  await sees(page, 'Nothing has changed yet');
  await activate(page, label);
}

/**
 * @param {Page} page
 * @param {string} id
 * @returns {Promise<void>}
 */
async function find(page, id) {
  await page.getByLabel('Device ID or registration ID').fill(id);
  await Promise.all([page.waitForEvent('load'), click(page, 'Find')]);
}

/**
 * @param {Page} page
 * @param {string} token
 * @returns {Promise<void>}
 */
async function signIn(page, token) {
  await page.waitForLoadState();
  await page.getByLabel('Token').fill(token);
  await Promise.all([page.waitForEvent('load'), page.keyboard.press('Enter')]);
}

/**
 * Edits the role file, which the nodes reload.
 * @param {string} from
 * @param {string} to
 * @returns {void}
 */
function editRoles(from, to) {
  assert.ok(cluster.read('access.toml').includes(from), from);
  cluster.write('access.toml', cluster.read('access.toml').replace(from, to));
}

/**
 * Starts a handover of 20 devices, of which 6 arrive one after the other.
 * @param {InstanceType<typeof Cluster>} fleet
 * @param {string} flags
 * @returns {Promise<void>}
 */
async function startMove(fleet, flags) {
  await fleet.startFleet({ nodes: 1, devices: 20 });
  await fleet.berth(`migrate create --from ${HUBS.test} --to ${HUBS.prod} ${flags}`);
  if (!flags.includes('--automatic')) {
    await fleet.berth('migrate stage 1');
    await eventually('the migration starts', () => fleet.json('migrate start 1'));
  }
  for (let arrivals = 0; arrivals < 6; arrivals++) {
    const member = await eventually('a member is instructed', async () => (await fleet.json('migrate members 1 --phase instructed'))[0]);
    await fleet.berth(`emulator place ${DPS} ${member.device_id} ${HUBS.prod}`);
    await eventually('the member arrives', async () => {
      await fleet.berth(`reconcile device ${member.device_id}`).catch(() => {});
      return (await fleet.json('migrate status 1')).progress.confirmed > arrivals;
    });
  }
}

before(async () => {
  for (const [name, role] of [['anna', 'operator'], ['ben', 'operator'], ['vera', 'viewer'], ['rita', 'report']]) {
    tokens[name] = await cluster.addCaller(name, role);
  }
  await cluster.berth('certs create certs');
  cluster.env.BERTH_TLS = 'certs/node';
  // The resolver rule keeps the browser's own background requests on this machine.
  const rules = `MAP ${REBOUND_NAME} ${stalling.subnet}.1, MAP * ~NOTFOUND, EXCLUDE 127.*`;
  // Chromium would otherwise stop the website's requests to a private address itself. Not every browser does.
  const spaces = `--ip-address-space-overrides=${stalling.address(0)}=public`;
  const args = ['--disable-quic', '--no-proxy-server', `--host-resolver-rules=${rules}`, spaces];
  [browser] = await Promise.all([
    chromium.launch({ executablePath: process.env.BERTH_CHROMIUM, args }),
    cluster.startFleet({ nodes: 3, devices: 40, moreArguments: () => ['--tls', 'certs/node', '--access', 'access.toml'] }),
    startMove(stalling, '--automatic'),
  ]);
  await cluster.berth(`hub update ${HUBS.test} --hard 50 --soft 32 --tier s1 --units 2`);
});
after(() => Promise.all([browser?.close(), cluster.stop(), stalling.stop()]));

test('the search finds devices and shows other input as text', async (t) => {
  const page = await open(t, 'anna', base);
  assert.match(await page.locator('tr.hub', { hasText: HUBS.test }).innerText(), /80%\s+8 over the soft limit of 32/);
  await audit(page, 'fleet');
  await find(page, meter(1));
  await sees(page, HUBS.test);
  await audit(page, 'device');
  await find(page, meter(1).toUpperCase());
  assert.equal(await page.locator('h1').textContent(), meter(1), 'a registration ID ignores case');
  await find(page, 'R-00002');
  await sees(page, 'Found R-00002 in 10 of 40 devices.');
  assert.deepEqual(await page.locator('tbody th').allTextContents(), Array.from({ length: 10 }, (_, n) => meter(20 + n)));
  await sees(await open(t, 'rita', `${base}device?id=nope`), /looked for nope among the device IDs/);
  await find(page, MARKUP);
  await sees(page, MARKUP);
  await audit(page, 'not-found');
  await cluster.berth(`device assign a:b%c#1' --create --hub ${HUBS.other} --label ring=1 --label`, `note=${MARKUP}`);
  await cluster.berth(`device assign ${'w'.repeat(128)} --create --hub ${HUBS.other} --label ring=1`);
  await click(page, 'Devices');
  await page.getByLabel('Labels').fill('ring=1');
  await click(page, 'Filter');
  await page.waitForURL(/ring/);
  await audit(page, 'devices');
  await click(page, "a:b%c#1'");
  await sees(page, `note=${MARKUP}`);
});

test('a token signs in and out, and a revoked one leads back to the sign-in page', async (t) => {
  const token = await cluster.addCaller('sam', 'operator');
  const hub = `${base}hub?id=${HUBS.other}`;
  const page = await open(t, '', hub);
  await audit(page, 'sign-in');
  await signIn(page, 'mistyped-token');
  await sees(page, 'The token is not in the role file');
  assert.ok(!(await page.content()).includes('mistyped-token'));
  await signIn(page, 'x'.repeat(5000));
  await sees(page, 'A cookie cannot hold');
  await eventually('the node knows the token', async () => {
    await signIn(page, ` Bearer ${token} `);
    return page.url() === hub;
  });
  assert.equal(await page.locator('.caller').textContent(), 'sam operator');
  const [{ name, path, secure, httpOnly, sameSite, expires }] = await page.context().cookies();
  assert.deepEqual([name, path, secure, httpOnly, sameSite, expires], ['__Secure-berth-7400', '/console', true, true, 'Strict', -1]);

  const cookie = `${name}=${token}`;
  assert.equal((await page.request.get(`${base}../v1/devices`, { headers: { cookie } })).status(), 401);
  // Another port of this host is the same site, so the browser would send the cookie.
  for (const target of [`action?do=cordon&id=hub:${HUBS.other}`, 'sign-in', 'sign-out']) {
    const options = { form: { token }, headers: { cookie, 'sec-fetch-site': 'same-site' } };
    assert.match(await (await page.request.post(base + target, options)).text(), /CROSS_ORIGIN/);
  }
  await confirm(page, 'Cordon');
  await confirm(page, 'Uncordon');
  const logs = () => ['n1', 'n2', 'n3'].map((node) => cluster.read(`${node}.log`)).join('');
  await eventually('the audit log names the caller', () =>
    logs().split('\n').some((line) => ['SetState', '"sam"', '"OK"'].every((part) => line.includes(part))));

  await click(page, 'Sign out');
  await waitFor(page.getByLabel('Token'));
  assert.deepEqual(await page.context().cookies(), []);
  await signIn(page, token);
  await sees(page, 'Stamps and hubs');
  editRoles(createHash('sha256').update(token).digest('hex'), '0'.repeat(64));
  await sees(page, 'You were signed out');
  assert.deepEqual(await page.context().cookies(), []);
  assert.ok(![token, 'mistyped-token'].some((secret) => logs().includes(secret)));
});

test('a migration runs by mouse, and its waves move without a reload', async (t) => {
  const page = await open(t, 'anna', `${base}migrations`);
  await sees(page, 'No migration is in progress');
  await click(page, 'New migration');
  await click(page, 'Show the plan');
  await sees(page, 'either select them');
  await page.getByLabel('Name', { exact: true }).fill(MARKUP);
  await page.getByText('List device IDs instead').click();
  await page.getByLabel('Device IDs, one on each line').fill([11, 12, 13, 14].map(meter).join('\n') + '\nnope');
  await page.getByLabel('Target').selectOption(`hub:${HUBS.prod}`);
  await page.getByLabel('Waves').fill('2');
  await click(page, 'Show the plan');
  await sees(page, 'Not in the directory');
  await audit(page, 'new-migration');
  assert.deepEqual(await cluster.json('migrate list'), [], 'a plan creates nothing');
  await page.getByLabel('Reason').fill(MARKUP);
  await click(page, 'Create the migration');
  await click(page, 'Start…');
  await sees(page, 'enrollments of 2 devices in wave 0');
  await audit(page, 'action');
  assert.equal((await cluster.json('migrate status 1')).phase, 'STAGED', 'a dry run starts nothing');
  await click(page, 'Start');
  await sees(page, '0 of 4 members');
  assert.equal(await page.locator('h1').textContent(), `#1 ${MARKUP}`);
  assert.ok((await page.locator('.history p').last().textContent())?.startsWith(MARKUP));

  page.on('load', () => assert.fail('the page reloaded'));
  await tabTo(page, 'Pause…');
  const instructed = () => cluster.json('migrate members 1 --phase instructed');
  const [member] = await eventually('a member is instructed', async () => (await instructed()).length && instructed());
  await cluster.berth(`emulator place ${DPS} ${member.device_id} ${HUBS.prod}`);
  await sees(page, '1 of 4 members');
  assert.equal(await page.locator(':focus').textContent(), 'Pause…', 'an update keeps the focus');
  const { phase, members } = await cluster.json('migrate status 1');
  assert.deepEqual([phase, members.arrived + members.settled], ['MOVING', 1]);
  await audit(page, 'migration');
  page.removeAllListeners('load');
  await click(page, 'see why');
  await sees(page, 'Why members are waiting');
  await audit(page, 'members');
  await page.goto(`${base}migrations`);
  await sees(page, new RegExp(`Created ${DATE.source}`));
  assert.match(await page.locator('[data-label=Phase]').innerText(), DATE);
  await audit(page, 'migrations');
  await click(page, HUBS.prod);
  await sees(page, 'Migrations in progress');
  await page.goto(`${base}hub?id=${HUBS.test}`);
  assert.match(await page.locator('.facts').innerText(), /Tier\s+S1\s+Units\s+2/);
});

test('a viewer gets no buttons, and cannot send the form', async (t) => {
  const page = await open(t, 'vera', `${base}migration?id=1`);
  await sees(page, 'Moving');
  assert.equal(await page.locator('main .button').count(), 0);
  const seen = (await cluster.json('migrate status 1')).history.at(-1).revision;
  const response = await page.request.post(`${base}action?do=pause&id=1&seen=${seen}`, { form: { reason: 'x' } });
  assert.equal(response.status(), 403);
  assert.equal((await cluster.json('migrate status 1')).phase, 'MOVING');
  await page.goto(`${base}nope`);
  await sees(page, 'The console has no page');
  await audit(page, 'error');
});

test('the second of two pauses names the first caller', async (t) => {
  const pages = await Promise.all(['anna', 'ben'].map((caller) => open(t, caller, `${base}migration?id=1`)));
  for (const page of pages) await click(page, 'Pause…');
  await sees(pages[1], 'Nothing has changed yet');
  await click(pages[0], 'Pause');
  await sees(pages[0], 'By anna');
  await click(pages[1], 'Pause');
  await sees(pages[1], /changed by anna .* phase is now paused/);
});

test('a migration runs by keyboard', async (t) => {
  for (const id of [21, 22, 23].map(meter)) await cluster.berth(`device assign ${id} --label ring=2`);
  const page = await open(t, 'ben', base);
  await press(page, 'New migration');
  for (const [label, keys] of [['Source', 'test-1.'], ['Labels', 'ring=2'], ['Target', 'prod-2.']]) {
    await tabTo(page, label);
    await page.keyboard.type(keys);
  }
  await tabTo(page, 'Cut over: switch each wave at once instead of handing devices over');
  await page.keyboard.press('Space');
  await press(page, 'Show the plan');
  await press(page, 'Create the migration');
  await confirm(page, 'Stage', press);
  await confirm(page, 'Start', press);
  await sees(page, '3 of 3 members: switched in lookups, but not confirmed by Azure');
  // The leader's change of phase would outdate the button for the rollback.
  await sees(page, 'Settling');
  assert.equal(await page.locator('main .good').count(), 0, 'nothing is green before a device has moved');
  await audit(page, 'cut-over');
  const { spec, members } = await cluster.json('migrate status 2');
  assert.deepEqual([spec.mode, spec.target.hub, members.arrived + members.settled], ['CUT_OVER', HUBS.other, 3]);
  await confirm(page, 'Roll back', press);
  await sees(page, /\d of 3 returned/);
  assert.match((await cluster.json('migrate status 2')).phase, /^ROLL/);
});

test('the timelines show each change once, and an update of the page does not read them again', async (t) => {
  const page = await open(t, 'vera', base);
  await sees(page, 'Wave 0 cut over: 3 devices');
  await sees(page, 'Wave 0 rolled back: 3 devices');
  await find(page, meter(21));
  const titles = page.locator('.history strong');
  assert.deepEqual(await titles.allTextContents(), ['Moved', 'Moved', 'Labels changed', 'Created']);
  await sees(page, /by ben · rollback of migration 2/);
  await page.waitForResponse(async (reload) => (await reload.text()).includes('data-unchanged'));
  await page.waitForResponse(/device/);
  assert.equal(await titles.count(), 4, 'an update keeps the timeline');
  const lastChange = page.locator('.facts > div', { hasText: 'Last changed' }).locator('dd');
  assert.equal(await lastChange.textContent(), await page.locator('.history time').first().textContent());

  await find(page, meter(30));
  await cluster.berth(`device remove ${meter(30)} --reason`, MARKUP);
  await sees(page, MARKUP);
  assert.deepEqual(await titles.allTextContents(), ['Removed', 'Created']);
  await audit(page, 'removed');
  const reporter = await open(t, 'rita', `${base}device?id=${meter(21)}`);
  await sees(reporter, 'Epoch');
  await sees(reporter, /The history is unavailable.*viewer/);
  editRoles('["report"]', '["viewer"]');
  await sees(reporter, 'Labels changed');
});

test('links and forms work without scripts, behind a proxy that strips a path', async (t) => {
  const proxy = http.createServer((request, response) => {
    const target = `https://${cluster.address(1)}${request.url?.replace('/iot/berth/', '/')}`;
    const trust = { ca: cluster.read('certs/node/ca.crt'), servername: 'node.berth.internal' };
    const forwarded = https.request(target, { method: request.method, headers: request.headers, ...trust }, (answer) => {
      answer.pipe(response.writeHead(answer.statusCode ?? 502, answer.headers));
    });
    request.pipe(forwarded.on('error', () => response.destroy()));
  });
  await once(proxy.listen(0, '127.0.0.1'), 'listening');
  const { port } = /** @type {import('node:net').AddressInfo} */ (proxy.address());
  const page = await open(t, 'anna', `http://127.0.0.1:${port}/iot/berth/`, { javaScriptEnabled: false });
  t.after(() => proxy.close().closeAllConnections());
  for (const section of ['Devices', 'Migrations', 'Drift', 'Cluster', 'Fleet']) {
    await page.locator('#sections').getByText(section, { exact: true }).click();
    await page.getByRole('heading', { name: section, exact: true }).waitFor();
  }
  await click(page, HUBS.prod);
  await confirm(page, 'Cordon');
  await sees(page, 'Cordoned');
  assert.equal((await cluster.json(`hub get ${HUBS.prod}`)).state, 'CORDONED');
  await confirm(page, 'Uncordon');
  await find(page, meter(1));
  await sees(page, 'Epoch');
});

test('an assignment causes drift, which the console resolves', async (t) => {
  const page = await open(t, 'anna', base);
  await cluster.berth(`emulator seed ${DPS} ${HUBS.test} 1 --prefix pump-`);
  await cluster.berth(`import --hub ${HUBS.test} --scope 0ne00112233`, cluster.write('pump.txt', 'pump-000000'));
  await find(page, 'pump-000000');
  await click(page, 'Assign…');
  await page.getByLabel('Hub', { exact: true }).selectOption(`hub:${HUBS.prod}`);
  await click(page, 'Show the dry run');
  await sees(page, 'DPS will not follow');
  await audit(page, 'assign');
  await click(page, 'Assign');
  await confirm(page, 'Compare with Azure', (page, label) => click(page, label.replace(/ with Azure$/, '')));
  await sees(page, 'In Azure');
  await page.goto(`${base}drift?class=PENDING`);
  await audit(page, 'drift');
  await page.locator('tr', { hasText: 'pump-000000' }).getByText('Adopt…').click();
  await click(page, 'Adopt');
  await page.waitForURL(/drift$/);
  assert.equal((await cluster.json('lookup pump-000000')).hub, HUBS.test);
  await click(page, 'Start a sweep…');
  await click(page, 'Start the sweep');
  await sees(page, 'Devices compared');
  await find(page, 'pump-000000');
  await sees(page, new RegExp(`^DPS, ${DATE.source}`));
});

test('a handover without DPS control starts only after consent', async (t) => {
  await cluster.berth(`device assign no-scope --create --hub ${HUBS.test}`);
  const { name } = await cluster.json(`migrate create no-scope --to ${HUBS.prod}`);
  const page = await open(t, 'anna', `${base}migration?id=${name}`);
  await click(page, 'Start…');
  await sees(page, 'This change would fail');
  await page.getByLabel('Accept that Berth cannot control').check();
  await click(page, 'Show the dry run');
  await click(page, 'Start');
  await sees(page, '0 of 1 member');
  assert.equal((await cluster.json(`migrate status ${name}`)).phase, 'MOVING');
});

test('an evacuation shows its plan first', async (t) => {
  await cluster.berth(`device assign lone --create --hub ${HUBS.other}`);
  const page = await open(t, 'anna', `${base}stamp?id=prod-2`);
  await audit(page, 'stamp');
  await click(page, 'Evacuate…');
  await page.getByLabel('Target', { exact: true }).selectOption('stamp:prod-1');
  await click(page, 'Show the dry run');
  await sees(page, 'will be unreachable');
  await page.getByLabel('The source is lost').check();
  await click(page, 'Show the dry run');
  await sees(page, 'initial twin');
  await sees(page, 'Capacity at the target');
  await audit(page, 'evacuate');
  assert.equal((await cluster.json('lookup lone')).hub, HUBS.other);
  await click(page, 'Evacuate');
  await sees(page, 'Reason: is missing');
  await page.getByLabel('Reason').fill('outage');
  await click(page, 'Evacuate');
  await sees(page, 'switched in lookups only');
  await sees(page, 'Source lost');
  assert.equal((await cluster.json('lookup lone')).hub, HUBS.prod);
  await page.goto(`${base}migrations?show=All`);
  assert.equal(await page.locator('main').getByText('100%').count(), 0);
  await audit(page, 'all-migrations');
});

test('pages show a wait for the operator, a finished rollback, a cordon and the size of a sweep', async (t) => {
  const small = new Cluster();
  t.after(() => small.stop());
  await small.startFleet({ nodes: 1, devices: 3 });
  await small.berth('reconcile sweep --watch');
  const home = `http://${small.address(0)}/console/`;
  const page = await open(t, '', `${home}drift`);
  assert.match(await page.locator('main').innerText(), /Devices compared\s+3\n/);

  await small.berth(`migrate create --from ${HUBS.test} --to ${HUBS.prod} --wave 1`);
  await small.berth('migrate stage 1');
  await eventually('the migration starts', () => small.json('migrate start 1'));
  const member = await eventually('a member is instructed', async () => (await small.json('migrate members 1 --phase instructed'))[0]);
  await page.goto(`${home}migrations/1`);
  await sees(page, 'Time left');
  assert.doesNotMatch(await page.locator('main').innerText(), /Waiting for an operator/);
  await small.berth(`emulator place ${DPS} ${member.device_id} ${HUBS.prod}`);
  await sees(page, 'Waiting for an operator');
  assert.doesNotMatch(await page.locator('main').innerText(), /Time left/);
  await small.berth(`hub cordon ${HUBS.other}`);
  await page.goto(home);
  await sees(page, 'Waiting for an operator');
  await sees(page, `hub ${HUBS.other}, currently Cordoned`);
  assert.equal(await page.locator('.history .badge').count(), 1, 'older entries show no state');
  await audit(page, 'waiting');

  await small.berth('migrate rollback 1');
  await small.berth(`emulator place ${DPS} ${member.device_id} ${HUBS.test}`);
  await page.goto(`${home}migrations/1/`);
  await waitFor(page.locator('.meter', { hasText: '1 of 1 returned' }));
});

test('pages explain an unreachable device, a blocked move and a dead hub', async (t) => {
  const small = new Cluster();
  t.after(() => small.stop());
  await small.startFleet({ nodes: 1, devices: 3 });
  const home = `http://${small.address(0)}/console/`;
  const page = await open(t, '', `${home}device?id=${meter(3)}`);
  await sees(page, 'Connection unknown');
  assert.doesNotMatch(await page.locator('main').innerText(), /berth reconcile device/);
  await click(page, 'Compare with Azure…');
  await click(page, 'Compare');
  await sees(page, 'shows the device as disconnected');
  await page.goto(`${home}device?id=${meter(3)}`);
  await sees(page, 'shows the device as disconnected');
  await audit(page, 'unreachable-device');

  await small.berth(`emulator connect ${HUBS.test} ${meter(1)}`);
  await small.berth(`migrate create ${meter(1)} --to ${HUBS.prod} --automatic`);
  await eventually('the member is instructed', async () => (await small.json('migrate members 1 --phase instructed'))[0]);
  await small.berth(`emulator place ${DPS} ${meter(1)} ${HUBS.prod}`);
  await page.goto(`${home}migrations/1`);
  await sees(page, '0 of 1 sampled device connected');
  assert.doesNotMatch(await page.locator('main').innerText(), /Time left|berth migrate/);
  await audit(page, 'blocked-move');
  await page.goto(home);
  const listed = page.getByRole('region', { name: 'Migration list' });
  await waitFor(listed.getByText('Blocked'));
  assert.doesNotMatch(await listed.innerText(), /100%/);

  await small.berth(`emulator outage ${HUBS.test} on`);
  await assert.rejects(small.berth(`reconcile device ${meter(3)}`), { stdout: /Losing a hub/ });
  await page.goto(home);
  await waitFor(page.locator('tr.down', { hasText: HUBS.test }));
  assert.doesNotMatch(await page.locator('main').innerText(), /Healthy/);
  await waitFor(page.locator('tr.stamp', { hasText: '1 hub down' }));
  await audit(page, 'dead-hub');
  await click(page, `Open ${HUBS.test}`);
  await sees(page, 'Hub in stamp');
});

for (const javaScriptEnabled of [true, false]) {
  test(`a button applies only what its page has previewed, ${javaScriptEnabled ? 'with' : 'without'} scripts`, async (t) => {
    const small = new Cluster();
    t.after(() => small.stop());
    await small.startFleet({ nodes: 1, devices: 4 });
    const home = `http://${small.address(0)}/console/`;
    const page = await open(t, '', `${home}new-migration?from=hub:${HUBS.test}&to=hub:${HUBS.prod}&nudge=first&automatic=true`, { javaScriptEnabled });
    /**
     * Presses a button after an edit, which must only show a dry run, and then presses it again.
     * @param {string} label
     * @param {string} line A command whose result changes only at the second press.
     * @param {(result: any) => unknown} pick
     * @returns {Promise<unknown>}
     */
    const pressTwice = async (label, line, pick) => {
      const earlier = pick(await small.json(line));
      await page.getByLabel('Reason').fill('typed first');
      await click(page, label);
      await sees(page, 'The options have changed');
      assert.deepEqual(pick(await small.json(line)), earlier, label);
      assert.equal(await page.getByLabel('Reason').inputValue(), 'typed first');
      if (javaScriptEnabled) await audit(page, `edited-${label.replaceAll(' ', '-')}`);
      await click(page, label);
      await page.waitForURL(/\/(migration|device)\?/);
      return pick(await small.json(line));
    };
    /** @type {(action: string) => Promise<unknown>} */
    const begin = async (action) => {
      await page.goto(`${home}migration?id=1`);
      return click(page, `${action}…`);
    };

    await click(page, 'Show the plan');
    await sees(page, 'Nothing has changed yet');
    await page.getByLabel('Rate limit').fill('77');
    assert.equal(await pressTwice('Create the migration', 'migrate list', (all) => all.length), 1);
    assert.equal((await small.json('migrate status 1')).spec.ramp.rate, 77);
    await eventually('the move waits', async () => (await small.json('migrate status 1')).members.instructed === 4);

    await begin('Set nudge');
    assert.equal(await page.getByLabel('Nudge method').inputValue(), 'first');
    for (const method of ['second', '']) {
      await begin('Set nudge');
      await page.getByLabel('Nudge method').fill(method);
      assert.equal(await pressTwice('Set nudge', 'migrate status 1', (status) => status.spec.ramp.nudge ?? ''), method);
    }

    await begin('Complete');
    await page.getByLabel('Members that may be left behind').fill('4');
    await click(page, 'Show the dry run');
    await sees(page, 'Nothing has changed yet');
    await page.getByLabel('Members that may be left behind').fill('3');
    await click(page, 'Complete');
    await sees(page, 'This change would fail');

    await begin('Roll back');
    await page.getByLabel('Switch all mappings back now').check();
    assert.match(String(await pressTwice('Roll back', 'migrate status 1', (status) => status.phase)), /^ROLL/);
    await sees(page, 'Roll');

    await small.berth(`device assign lone --create --hub ${HUBS.test}`);
    await page.goto(`${home}device?id=lone`);
    await click(page, 'Assign…');
    await page.getByLabel('Hub', { exact: true }).selectOption(`hub:${HUBS.prod}`);
    await click(page, 'Show the dry run');
    await sees(page, 'Nothing has changed yet');
    await page.getByLabel('Hub', { exact: true }).selectOption(`hub:${HUBS.other}`);
    assert.equal(await pressTwice('Assign', 'lookup lone', (found) => found.hub), HUBS.other);

    await page.goto(`${home}action?do=evacuate&id=hub:${HUBS.other}&to=hub:${HUBS.test}`);
    await page.getByLabel('Target', { exact: true }).selectOption(`hub:${HUBS.prod}`);
    await pressTwice('Evacuate', 'lookup lone', (found) => found.hub);
    await eventually('the lookup switches', async () => (await small.json('lookup lone')).hub === HUBS.prod);
  });
}

test('a plan survives new devices, but no change of its listed members', async (t) => {
  const small = new Cluster();
  t.after(() => small.stop());
  await small.startFleet({ nodes: 1, devices: 4 });
  const home = `http://${small.address(0)}/console/`;
  await small.berth(`migrate create ${meter(1)} --to ${HUBS.other}`);
  const page = await open(t, '', `${home}new-migration?device_ids=${meter(1)}+${meter(2)}&to=hub:${HUBS.prod}&nudge=again&disconnect=60s`);
  await click(page, 'Show the plan');
  await sees(page, 'cannot be combined with another nudge');
  await page.getByLabel('Nudge method').fill('');
  await click(page, 'Show the plan');
  await sees(page, 'Nothing has changed yet');

  await small.berth('migrate cancel 1');
  await eventually('the device is free', async () => (await small.json('migrate status 1')).phase === 'CANCELLED');
  await click(page, 'Create the migration');
  await sees(page, 'have changed since the plan');
  await audit(page, 'outdated-plan');
  assert.equal((await small.json('migrate list')).length, 1);

  await small.berth(`device assign newcomer --create --hub ${HUBS.prod}`);
  await click(page, 'Create the migration');
  await page.waitForURL(/migration\?id=2/);
  assert.equal((await small.json('migrate status 2')).disconnect_seconds, 60);
  await page.goBack();
  await sees(page, 'New migration');
  await page.goto(`${home}hub?id=${HUBS.test}`);
  await sees(page, 'Migration 2');
});

test('a rollback shows its nudge, and an invalid number keeps the form', async (t) => {
  const small = new Cluster();
  t.after(() => small.stop());
  await small.startFleet({ nodes: 1, devices: 4 });
  await small.berth(`migrate create --from ${HUBS.test} --to ${HUBS.prod} --automatic --disconnect 15s`);
  await eventually('the move waits', async () => (await small.json('migrate status 1')).members.instructed === 4);
  const page = await open(t, '', `http://${small.address(0)}/console/migration?id=1`);
  await click(page, 'Complete…');
  await page.getByLabel('Members that may be left behind').fill('many');
  await click(page, 'Show the dry run');
  await sees(page, 'is not a whole number');
  assert.equal(await page.getByLabel('Members that may be left behind').inputValue(), 'many');

  await page.goto(`http://${small.address(0)}/console/migration?id=1`);
  await click(page, 'Roll back…');
  await sees(page, 'a disconnect of 15 s');
  await audit(page, 'rollback-nudge');
  for (const [typed, shown] of [['0', 'is not a number of seconds'], [' 60s ', 'a disconnect of 60 s'], ['', 'nudges no device']]) {
    await page.getByLabel('Disconnect').fill(typed);
    await click(page, 'Show the dry run');
    await sees(page, shown);
    if (typed === '0') await audit(page, 'invalid-disconnect');
  }
  await click(page, 'Roll back');
  await page.waitForURL(/migration\?/);
  assert.equal((await small.json('migrate status 1')).disconnect_seconds, null);
});

test('Enforce applies only the row that it has shown, and says what it did', async (t) => {
  const small = new Cluster();
  t.after(() => small.stop());
  await small.startFleet({ nodes: 1, devices: 2 });
  /** @type {(hub: string) => Promise<unknown>} */
  const assign = async (hub) => {
    await small.berth(`device move ${meter(1)} --to ${hub} --mapping-only`);
    return small.berth(`reconcile device ${meter(1)}`).catch(() => {});
  };
  await assign(HUBS.prod);
  const page = await open(t, '', `http://${small.address(0)}/console/drift`);
  await click(page, 'Enforce…');
  await sees(page, `The enrollment will name ${HUBS.prod}`);
  await audit(page, 'enforce');
  await assign(HUBS.other);
  await click(page, 'Enforce');
  await sees(page, 'has changed since this page was opened');

  await eventually('the new leader may write to Azure', async () => {
    await page.goto(`http://${small.address(0)}/console/drift`);
    await confirm(page, 'Enforce');
    const result = page.getByText(/The enrollment now names|the leader is new/).first();
    return (await result.innerText()).includes('now names');
  });
  await sees(page, `The enrollment now names ${HUBS.other}`);
  await audit(page, 'enforced');
});

test('a live update keeps unsent text', async (t) => {
  const page = await open(t, 'anna', base);
  await page.getByLabel('Filter by name').fill('unsent');
  await page.getByLabel('Filter by name').blur();
  await cluster.berth('stamp create appears-live');
  await sees(page, 'appears-live');
  assert.equal(await page.getByLabel('Filter by name').inputValue(), 'unsent');
  await cluster.berth('stamp delete appears-live');
});

test('the fleet page leads with a rejected nudge, and names its button', async (t) => {
  const small = new Cluster();
  t.after(() => small.stop());
  await small.startFleet({ nodes: 1, devices: 5 });
  await small.berth(`emulator connect ${HUBS.test} ${meter(1)}`);
  await small.berth(`emulator behave ${meter(1)} fails:501`);
  await small.berth(`migrate create ${meter(1)} --to ${HUBS.prod} --automatic --nudge mistyped`);
  for (const number of [2, 3, 4]) await small.berth(`migrate create ${meter(number)} --to ${HUBS.prod}`);
  const page = await open(t, '', `http://${small.address(0)}/console/`);
  await sees(page, 'cannot proceed');
  assert.match(await page.locator('.notice').first().innerText(), /Migration 1.*because the device answered.*501\.\s+Check.*“Set nudge”/s);
  await audit(page, 'blocked-fleet');
  await click(page, 'Migration 1');
  await sees(page, 'choose another with “Set nudge”');
  await audit(page, 'blocked-nudge');
});

test('a refused credential leads to the doctor, and its error comes second', async (t) => {
  const small = new Cluster();
  t.after(() => small.stop());
  await small.startFleet({ nodes: 1, devices: 1 });
  await small.berth(`emulator fail-next hub 401 --host ${HUBS.test} --count 9999`);
  await small.berth(`reconcile device ${meter(1)}`).catch(() => {});
  const page = await open(t, '', `http://${small.address(0)}/console/device?id=${meter(1)}`);
  await sees(page, 'berth doctor');
  const banner = await page.locator('.notice').innerText();
  assert.match(banner, /whether the device is connected\.\n.*401/);
  assert.doesNotMatch(banner, /portal/);
  await audit(page, 'refused-credential');
});

test('a name leads to its page, in the search and in a path', async (t) => {
  const page = await open(t, 'vera', base);
  await find(page, 'PROD-1.');
  await click(page, HUBS.prod);
  await sees(page, 'Hub in stamp');
  const device = "a:b%c#1'";
  for (const [path, title, status] of [
    [`hubs/${HUBS.prod}`, HUBS.prod, 200],
    [`devices/${encodeURIComponent(device)}`, device, 200],
    ['migrations/', 'Migrations', 200],
    ['no/such/page', 'Not found', 404],
  ]) {
    const response = await page.goto(base + path);
    assert.deepEqual([await page.locator('h1').textContent(), response?.status(), new URL('.', page.url()).href], [title, status, base]);
  }
  await sees(page, 'no/such/page');
});

test('a page reports the loss of its node or of the quorum, and recovers', async (t) => {
  const page = await open(t, 'vera', `${base}cluster`);
  const observer = await open(t, 'vera', `https://${cluster.address(1)}/console/cluster`);
  await cluster.kill('n1');
  await sees(page, /No answer for \d+ s/);
  assert.match(await page.locator('#content').evaluate((part) => getComputedStyle(part).filter), /grayscale/);
  await sees(observer, 'Unreachable');
  await audit(observer, 'cluster');
  await cluster.kill('n3');
  await observer.goto(`https://${cluster.address(1)}/console/`);
  await sees(observer, /shows one node's data\. It is up to .* old/);
  await sees(observer, HUBS.test);
  await waitFor(observer.locator('#sections').getByText('Critical'));
  await Promise.all([cluster.startNode(0), cluster.startNode(2)]);
  await page.locator('body:not(.stale)').waitFor();
  await sees(observer, '3 of 3 nodes reachable');
});

test('a website that has rebound its name cannot use a plain node, even with a token header', async (t) => {
  const page = await browser.newPage();
  t.after(() => page.close());
  const origin = `http://${REBOUND_NAME}:7400`;
  // The site serves its page before its name changes.
  await page.route(`${origin}/`, (route) => route.fulfill({ contentType: 'text/html', body: '<title>Other</title>' }));
  await page.goto(origin);
  for (const header of ['authorization', 'berth-authorization']) {
    for (const [method, path] of [['GET', '/v1/devices'], ['DELETE', `/v1/devices/${meter(1)}`]]) {
      const request = { path, options: { method, headers: { [header]: 'x' } } };
      const answer = await page.evaluate(async ({ path, options }) => (await fetch(path, options)).json(), request);
      assert.equal(answer.reason, 'HOST_NOT_ALLOWED', `${method} with ${header}`);
    }
  }
  assert.equal((await stalling.json(`lookup ${meter(1)}`)).device_id, meter(1));
});

test('the first page of a fleet with 200 hubs is under 100 KB', async (t) => {
  const large = new Cluster();
  t.after(() => large.stop());
  await large.startNodes(1);
  const empty = await open(t, '', `http://${large.address(0)}/console/`);
  await sees(empty, 'No stamps yet');
  await audit(empty, 'empty');
  const plain = await empty.request.post(`${empty.url()}sign-in`, { form: { token: 'x' } });
  assert.deepEqual([plain.status(), plain.headers()['set-cookie']], [403, undefined]);
  const devices = Number(process.env.BERTH_DEVICES ?? 12_000);
  const hubs = Array.from({ length: 200 }, (_, index) => ({
    name: `contoso-production-${index}.azure-devices.net`,
    stamp: `production-${index >> 2}`,
    capacity: { hard: Math.ceil((devices / 200) * (1 + (index % 7) / 4)) },
  }));
  const stamps = [...new Set(hubs.map((hub) => hub.stamp))].map((name) => ({ name }));
  await large.berth('apply -f', large.write('topology.json', JSON.stringify({ stamps, hubs })));
  const rows = Array.from({ length: devices }, (_, index) => `d${index},${hubs[index % 200].name}\n`);
  await large.berth('import', large.write('devices.csv', `device_id,hub\n${rows.join('')}`));

  const page = await open(t, '', `http://${large.address(0)}/console/`);
  await sees(page, devices.toLocaleString('en-US'));
  const loads = await page.evaluate(() => {
    const entries = [...performance.getEntriesByType('navigation'), ...performance.getEntriesByType('resource')];
    const timings = /** @type {PerformanceResourceTiming[]} */ (entries).filter((entry) => entry.initiatorType !== 'fetch');
    return timings.map((entry) => ({ bytes: entry.transferSize, ms: entry.responseEnd - entry.requestStart }));
  });
  const bytes = loads.reduce((sum, load) => sum + load.bytes, 0);
  t.diagnostic(`${devices} devices: ${bytes} bytes in ${loads.length} requests, HTML in ${loads[0].ms.toFixed(0)} ms`);
  assert.ok(loads.length >= 3 && bytes < 100_000, `${bytes} bytes`);
  const names = new Set(await page.locator('tr.hub th').allTextContents());
  while (await page.getByText('Next page').count()) {
    await Promise.all([page.waitForEvent('load'), click(page, 'Next page')]);
    for (const name of await page.locator('tr.hub th').allTextContents()) names.add(name);
  }
  assert.equal(names.size, 200);

  await page.goto(new URL('devices', page.url()).href);
  await sees(page, 'each page is sorted on its own');
  // A busy machine may pause the search, so the test follows both kinds of link.
  await find(page, '000');
  const found = await page.locator('tbody th').allTextContents();
  while (await page.locator('.pager a').count()) {
    await Promise.all([page.waitForEvent('load'), page.locator('.pager a').click()]);
    found.push(...(await page.locator('tbody th').allTextContents()));
  }
  const expected = rows.map((row) => row.split(',')[0]).filter((id) => id.includes('000'));
  if (!process.env.BERTH_DEVICES) assert.deepEqual(found.sort(), expected.sort());
});

test('a running move shows its last arrival, a chart and an estimate', async (t) => {
  const small = new Cluster();
  t.after(() => small.stop());
  await startMove(small, '--automatic');
  const page = await open(t, '', `http://${small.address(0)}/console/migration?id=1`);
  await sees(page, /a minute so far/);
  await waitFor(page.getByRole('img', { name: /^6 members arrived/ }));
  const text = await page.locator('main').innerText();
  assert.match(text, /Last arrival\s+\d+ s ago/);
  assert.equal(text.match(/^6\b(?! s)/gm)?.length, 1, `the count appears once:\n${text}`);
  await audit(page, 'running-move');
});

test('a wave below its threshold offers the release, and no estimate', async (t) => {
  const small = new Cluster();
  t.after(() => small.stop());
  await startMove(small, '--wave 8');
  const page = await open(t, '', `http://${small.address(0)}/console/migration?id=1`);
  await sees(page, 'starts the next wave without waiting');
  await sees(page, 'no estimate');
  await audit(page, 'waiting-move');
  await click(page, 'see why');
  await sees(page, 'Its wave is not released yet');
});

test('a stalled move names the choices, and no time left', async (t) => {
  const page = await open(t, '', `http://${stalling.address(0)}/console/migration?id=1`);
  await page.locator('main').getByText('Stalled').waitFor({ timeout: STALL_MS + WAIT_MS });
  assert.doesNotMatch(await page.locator('.notice').innerText(), /with a disconnect/);
  await audit(page, 'stalled-move-folded');
  await page.getByText('Other choices').click();
  await page.waitForResponse(/migration/);
  await page.waitForResponse(/migration/);
  await sees(page, '“Set nudge” with a disconnect');
  assert.match(await page.locator('.notice li').first().innerText(), /^meter-\d+ and others: the device has not registered at its destination[^;]*\.\n/);
  assert.doesNotMatch(await page.locator('main').innerText(), /Time left|berth migrate/);
  assert.match(await page.locator('.chart .scale').innerText(), /^20 members\s+0$/);
  await audit(page, 'stalled-move');

  await click(page, 'The list of members');
  await sees(page, 'Why members are waiting');
  const lines = await page.locator('tbody a').evaluateAll((links) =>
    links.map((link) => Math.round(link.getBoundingClientRect().height / parseFloat(getComputedStyle(link).lineHeight))));
  assert.deepEqual(new Set(lines), new Set([1]), 'no device ID wraps');
  await audit(page, 'stalled-members');

  for (const list of ['./', 'migrations']) {
    await page.goto(new URL(list, page.url()).href);
    await waitFor(page.getByRole('region', { name: 'Migration list' }).getByText('Stalled'));
  }
  await audit(page, 'stalled-list');
  assert.equal(stalling.read('n1.log').match(/migration stalled/g)?.length, 1);
});

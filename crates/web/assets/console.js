// Reloads the parts of a live page that are marked with `data-refresh`. Everything else works without this script.

const INTERVAL_MS = 2000;
const TIMEOUT_MS = 8000;
const FOCUSABLE = 'a, button, input, select, summary, [tabindex]';

const toggle = /** @type {HTMLElement} */ (document.getElementById('live'));
const banner = /** @type {HTMLElement} */ (document.getElementById('connection'));
/**
 * The markup that the server last sent for each part.
 * @type {Map<string, string>}
 */
const received = new Map([...document.querySelectorAll('[data-refresh]')].map((part) => [part.id, part.innerHTML]));
let lastResponse = Date.now();
/** The parts that come from the history. It is costly to read, so the server omits them while their version stays the same. */
let versioned = copyVersioned(document);

/**
 * @param {Document} page
 * @returns {HTMLElement[]}
 */
function copyVersioned(page) {
  return [...page.querySelectorAll('[data-version]')].map((part) => /** @type {HTMLElement} */ (part.cloneNode(true)));
}

/**
 * Identifies a control across reloads. A link's `seen` parameter changes with the object.
 * @param {Element} control
 * @returns {string}
 */
function identify(control) {
  return control.getAttribute('href')?.replace(/&seen=\d+/, '') ?? control.getAttribute('aria-label') ?? control.outerHTML;
}

/**
 * Replaces a part's content, and keeps the keyboard focus, unsent text, the scroll positions of tables and the unfolded details.
 * @param {Element} part
 * @param {Element} fresh
 * @returns {void}
 */
function replace(part, fresh) {
  const focused = part.contains(document.activeElement) ? document.activeElement : null;
  /** @type {(control: Element) => boolean} */
  const isSame = (control) => focused !== null && identify(control) === identify(focused);
  const position = [...part.querySelectorAll(FOCUSABLE)].filter(isSame).findIndex((control) => control === focused);
  const offsets = [...part.querySelectorAll('.scroll')].map((table) => table.scrollLeft);
  const unfolded = [...part.querySelectorAll('details')].map((details) => details.open);
  const unsent = [...part.querySelectorAll('input')].filter((input) => input.value !== input.defaultValue);
  received.set(part.id, fresh.innerHTML);
  part.replaceChildren(...fresh.childNodes);
  for (const input of part.querySelectorAll('input')) {
    input.value = unsent.find(({ name }) => name === input.name)?.value ?? input.value;
  }
  part.querySelectorAll('.scroll').forEach((table, index) => (table.scrollLeft = offsets[index] ?? 0));
  part.querySelectorAll('details').forEach((details, index) => (details.open = unfolded[index] ?? details.open));
  if (focused) {
    const successor = [...part.querySelectorAll(FOCUSABLE)].filter(isSame)[position] ?? document.getElementById('main');
    if (successor instanceof HTMLElement) successor.focus({ preventScroll: true });
  }
}

/**
 * Returns true while the user types in, selects text in or presses on a part.
 * @param {Element} part
 * @returns {boolean}
 */
function isInUse(part) {
  const selection = document.getSelection();
  const isSelected = selection !== null && !selection.isCollapsed && part.contains(selection.anchorNode);
  return isSelected || part.querySelector('input:focus, :active') !== null;
}

/** @returns {Promise<void>} */
async function refresh() {
  const headers = { 'berth-shown': versioned[0]?.dataset.version ?? '' };
  const response = await fetch(location.href, { headers, signal: AbortSignal.timeout(TIMEOUT_MS) });
  // The token has expired or was revoked. The same address now shows the sign-in page.
  if (response.status === 401) return location.reload();
  const page = new DOMParser().parseFromString(await response.text(), 'text/html');
  page.querySelectorAll('[data-unchanged]').forEach((part, index) => part.replaceWith(versioned[index] ?? ''));
  versioned = copyVersioned(page);
  // During an outage, the last figures are more useful than an error page. The navigation still shows the health.
  const hasFailed = response.status >= 500 || response.status === 429 || !page.getElementById('content');
  for (const fresh of page.querySelectorAll(hasFailed ? '#sections' : '[data-refresh]')) {
    const part = document.getElementById(fresh.id);
    if (part && received.get(part.id) !== fresh.innerHTML && !isInUse(part)) replace(part, fresh);
  }
  if (hasFailed) throw new Error(page.querySelector('.empty .title + p')?.textContent ?? '', { cause: response });
  document.title = page.title;
}

/** @returns {Promise<void>} */
async function poll() {
  if (toggle.ariaPressed === 'true' && !document.hidden) {
    try {
      await refresh();
      lastResponse = Date.now();
      banner.textContent = '';
    } catch (error) {
      const seconds = Math.round((Date.now() - lastResponse) / 1000);
      const cause = error instanceof Error && error.cause ? error.message : '';
      banner.textContent = `No answer for ${seconds} s. The figures may be out of date. ${cause}`;
    }
    document.body.classList.toggle('stale', banner.textContent !== '');
  }
  setTimeout(poll, INTERVAL_MS);
}

// A plan or a dry run is the response to a form. Going back to it would otherwise ask to send that form again.
history.replaceState(null, '', location.href);

if (document.body.hasAttribute('data-live')) {
  toggle.hidden = false;
  toggle.addEventListener('click', () => (toggle.ariaPressed = String(toggle.ariaPressed !== 'true')));
  setTimeout(poll, INTERVAL_MS);
}

// Loads folders, values and further pages in place. Without this script, their links open pages of their own.
'use strict';

const parse = text => new DOMParser().parseFromString(text, 'text/html');

// remember keeps values with this entry of the browser's history, for Back and Reload. It also makes the entry a GET, so that the browser neither
// sends a form again nor shows a secret again.
const remember = (values, address = location.href) => history.replaceState({ ...history.state, ...values }, '', address);
remember({});

// The browser may keep a whole page for Back, even after the user has signed out. So a page is hidden when the user leaves it, loses its secrets, and
// is read anew when it comes back.
let mayHaveSecret = 'posted' in document.body.dataset;
addEventListener('pagehide', () => {
  document.documentElement.style.visibility = 'hidden';
  if (mayHaveSecret) document.body.replaceChildren();
});
addEventListener('pageshow', event => event.persisted && location.reload());

// leavesForOtherUser loads the page again if an answer is for another user, as after a sign-out in another tab. It reports whether it does.
function leavesForOtherUser(answer) {
  const user = answer.body.dataset.user, isOther = user !== undefined && user !== document.body.dataset.user;
  if (isOther) location.reload();
  return isOther;
}

// fetchPart returns an element of the page to which a link or a button leads. If the page has none, the browser goes there, which shows the reason.
// For an optional link, it stays.
async function fetchPart(link, selector, signal) {
  const address = link.href ?? link.formAction, form = link.href ? {} : { method: 'POST', body: new URLSearchParams({ [link.name]: link.value }) };
  mayHaveSecret ||= !link.href;
  const text = await fetch(address, { signal, headers: { 'Dolmen-Part': selector }, ...form }).then(response => response.ok && response.text()).catch(() => null);
  const page = parse(text || ''), part = page.querySelector(selector), stale = page.querySelector('.stale');
  if (part && leavesForOtherUser(page)) return null;
  if (part && stale && !document.querySelector('.stale')) document.querySelector('main').prepend(stale);
  if (!part && !signal?.aborted && !link.isOptional) location = address;
  return part;
}

// load replaces the item of a link by the content of the element that the link names.
async function load(link) {
  const item = link.closest('.more');
  if (item.ariaBusy) return;
  item.ariaBusy = 'true';
  const part = await fetchPart(link, link.dataset.load);
  if (!part) return;
  const hadFocus = document.activeElement === link, items = [...part.children], focusable = 'summary, a[href], pre[tabindex], [form=reveal]';
  const first = part.querySelector(focusable);
  item.replaceWith(...items);
  items.filter(item => item.matches('pre[data-view]')).forEach(highlight);
  if (hadFocus) first?.focus();
  if (link.dataset.load === '.tree') reopen();
}

// opened has the addresses of the open folders and of the further pages that were loaded. Back and Reload open them again.
const opened = new Set(history.state.opened);
let scrolled = history.state.scrolled;

function markOpened(link, isOpen) {
  const address = link.getAttribute('href');
  if (opened.has(address) === isOpen) return;
  if (isOpen) opened.add(address);
  else opened.delete(address);
  remember({ opened: [...opened] });
}

// reopen opens the remembered parts of the tree that have been loaded. It returns to the remembered position until the user does something.
function reopen() {
  for (const link of document.querySelectorAll('.tree summary > a, .tree .more:not(:only-child) > a')) {
    if (!opened.has(link.getAttribute('href'))) continue;
    if (link.dataset.load) load(link);
    else link.closest('details').open = true;
  }
  document.querySelectorAll('.tree details[open] > ul > .more:only-child > a').forEach(load); // a folder that is alone in its list
  markShown();
  if (scrolled) scrollTo(0, scrolled);
}
['wheel', 'keydown', 'pointerdown'].forEach(kind => addEventListener(kind, () => { scrolled = 0; }, { passive: true }));

// In a wide window, the pane shows a key beside the tree. The address of a list has the key in its fragment, for links, Back and Reload.
const pane = document.querySelector('.pane'), folder = document.querySelector('[data-folder]'), isWide = matchMedia('(min-width: 900px)');
let showing;

// markShown marks the row of the key in the pane.
function markShown() {
  for (const link of document.querySelectorAll('.panes .key > a')) link.ariaCurrent = link.getAttribute('href') === pane.dataset.key ? 'true' : null;
}

// showKey puts the page of a key into the pane, and its command into the footer.
async function showKey(link) {
  showing?.abort();
  showing = new AbortController();
  const part = await fetchPart(link, '.pane', showing.signal);
  if (!part) return;
  const page = part.ownerDocument, hadFocus = pane.contains(document.activeElement), address = 'key' + new URL(link.href ?? link.formAction, location).search;
  pane.replaceChildren(...part.childNodes);
  [pane.hidden, pane.scrollTop, pane.dataset.key] = [false, 0, part.dataset.key];
  pane.querySelectorAll('pre[data-view]').forEach(highlight);
  if (hadFocus) pane.querySelector('pre, .views [aria-current]')?.focus({ preventScroll: true });
  markShown();

  document.querySelector('footer')?.remove();
  document.body.append(...page.querySelectorAll('footer'));
  document.title = page.title;
  remember({}, folder ? address : '#' + address);
  if (folder) document.querySelector('.language').replaceWith(page.querySelector('.language'));
}

// showFolder adds the tree to the page of a key.
async function showFolder() {
  folder.hidden = false;
  const part = await fetchPart({ href: folder.dataset.folder, isOptional: true }, '.tree');
  folder.hidden = !part?.querySelector('.key, summary');
  if (folder.hidden) return;
  folder.replaceChildren(...part.children);
  reopen();
}

// The groups of these patterns are classes of style.css. No pattern goes beyond its line.
const syntaxes = {
  json: /(?<field>"(?:[^"\\\n]|\\.)*"(?=:))|(?<string>"(?:[^"\\\n]|\\.)*")|(?<literal>-?\d[\d.eE+-]*|true|false|null)/g,
  yaml: /(?<comment>(?<!\S)#.*)|(?<field>(?<=^[ -]{0,80})(?:"[^"\n]*"|[^\s"'#:-][^\n:#]{0,200})(?=:(?: |$)))|(?<string>(?<!\S)(?:"(?:[^"\\\n]|\\.){0,2000}"|'[^'\n]{0,2000}'))|(?<literal>(?<=[:-] )(?:-?\d[\d.]*|true|false|null)$)/gm,
};

// highlight colours JSON and YAML. It only wraps parts of the text, so a value never becomes markup.
function highlight(pre) {
  const maxLength = 200_000, text = pre.textContent, view = pre.dataset.view;
  const isYAML = view === 'yaml' || view === 'object' || view === 'text' && /^(?:(?:#.*|---)?\n)*(?:- )?[\w./-]+:\s/.test(text.slice(0, 2000));
  if (text.length > maxLength || !isYAML && view !== 'json') return;
  const parts = new DocumentFragment();
  let end = 0;
  for (const match of text.matchAll(isYAML ? syntaxes.yaml : syntaxes.json)) {
    const className = 'syntax-' + Object.keys(match.groups).find(name => match.groups[name]);
    parts.append(text.slice(end, match.index), Object.assign(document.createElement('span'), { className, textContent: match[0] }));
    end = match.index + match[0].length;
  }
  pre.replaceChildren(parts, text.slice(end));
}

// copy copies the command beside a button, or the value of the page.
async function copy(button) {
  const stored = button.dataset.value && Uint8Array.from(atob(button.dataset.value), c => c.charCodeAt(0));
  const text = stored ? new TextDecoder('utf-8', { ignoreBOM: true }).decode(stored)
    : button.closest('.command')?.querySelector('input').value ?? document.querySelector('.value pre').textContent;
  // Without TLS, only pages on localhost have navigator.clipboard.
  const fill = event => { event.clipboardData.setData('text/plain', text); event.preventDefault(); };
  document.addEventListener('copy', fill);
  const isCopied = document.execCommand('copy');
  document.removeEventListener('copy', fill);
  if (!isCopied && !await navigator.clipboard?.writeText(text).then(() => true, () => false)) return;
  button.dataset.text ??= button.textContent;
  button.textContent = button.dataset.done;
  setTimeout(() => { button.textContent = button.dataset.text; }, 2000);
}

// scan reads one page of a search or count after the other, until the user stops it. It also pauses after many results.
async function scan(area) {
  const maxFound = 500;
  const next = area.querySelector('.next'), stop = area.querySelector('.stop'), found = area.querySelector('.found');
  const stopping = new AbortController(), most = (found?.children.length ?? 0) + maxFound;
  const swap = (shown, hidden) => {
    const hadFocus = document.activeElement === hidden;
    [shown.hidden, hidden.hidden] = [false, true];
    if (hadFocus) shown.focus();
  };
  stop.onclick = () => stopping.abort();
  swap(stop, next);
  while (!found || found.children.length < most) {
    const part = await fetchPart(next, '.scan', stopping.signal);
    if (!part) break;
    area.querySelector('.progress').replaceChildren(...part.querySelector('.progress').childNodes);
    found?.append(...part.querySelector('.found').children);
    const further = part.querySelector('.next');
    if (!further) {
      if (document.activeElement === stop) area.closest('summary')?.focus();
      next.remove();
      stop.remove();
      return;
    }
    [next.href, next.textContent] = [further.getAttribute('href'), further.textContent];
  }
  swap(next, stop);
}

document.addEventListener('toggle', event => {
  if (!event.target.closest('.tree')) return;
  markOpened(event.target.querySelector('summary > a'), event.target.open);
  const link = event.target.open && event.target.querySelector(':scope > ul > .more:only-child > a');
  if (link) load(link);
}, true);

document.addEventListener('click', event => {
  if (event.target.closest('.tree a')) remember({ scrolled: scrollY });
  const inPane = '.panes .key > a, .pane .views a[href^="key?"], .pane [form=reveal]';
  const target = event.target.closest('[data-load], .next, .copy' + (isWide.matches ? ', ' + inPane : ''));
  if (!target || event.ctrlKey || event.metaKey || event.shiftKey) return;
  event.preventDefault();
  if (target.matches('.tree [data-load]')) markOpened(target, true);
  if (target.matches('.next')) scan(target.closest('.scan'));
  else if (target.matches('[data-load]')) load(target);
  else if (target.matches(inPane)) showKey(target);
  else copy(target);
});

// A double click sends a form that writes only once. Otherwise the browser would show the result of the second request.
const sentAt = new WeakMap();
document.addEventListener('submit', event => {
  if (!event.target.matches('.confirm, .edit, .written')) return;
  if (event.timeStamp - sentAt.get(event.target) < 1000) event.preventDefault();
  else sentAt.set(event.target, event.timeStamp);
});

// The form that writes belongs to the preview. It is off while a field shows something else.
const confirmation = document.querySelector('.confirm');
if (confirmation) {
  const fields = [...document.querySelectorAll('main .controls input')];
  const compare = () => {
    const isOutdated = fields.some(field => field.value !== field.defaultValue);
    [confirmation.querySelector('button').disabled, confirmation.querySelector('.outdated').hidden] = [isOutdated, !isOutdated];
  };
  ['input', 'pageshow'].forEach(kind => addEventListener(kind, compare));
}

document.querySelectorAll('a[data-auto], [data-auto] .next').forEach(link => link.click());
document.querySelectorAll('pre[data-view]').forEach(highlight);
document.querySelectorAll('input[name=key][autofocus]').forEach(input => {
  const end = input.value.length - /^".*"$/.test(input.value); // inside the quotes
  input.setSelectionRange(end, end);
});
if (document.querySelector('.tree')) reopen();
if (folder && isWide.matches) showFolder();
if (pane && !folder && location.hash.startsWith('#key?')) {
  if (isWide.matches) showKey({ href: location.hash.slice(1), isOptional: true });
  else location.replace(location.hash.slice(1));
}

// A draft is the user's text together with the revision on which it is based. Back and Reload restore both, so a change of another client is noticed.
const editor = document.querySelector('form[data-draft]');
if (editor) {
  const fields = editor.elements, draft = history.state.draft;
  let isChanged = 'unsent' in editor.dataset, saving;
  if (draft && fields.key) { // the form for a new key
    [fields.key.value, fields.value.value] = [draft.key ?? '', draft.value];
  } else if (draft && !isChanged) {
    document.querySelector('#restored').hidden = false;
    document.querySelector('#outdated').hidden = draft.revision === fields.revision.value;
    [fields.value.value, fields.revision.value] = [draft.value, draft.revision];
    fields.crlf?.remove();
    if (draft.crlf) editor.append(Object.assign(document.createElement('input'), { type: 'hidden', name: 'crlf' }));
  }
  const readDraft = () => fields.key?.value.includes('/secrets/') ? null
    : { key: fields.key?.value, value: fields.value.value, revision: (fields.again ?? fields.revision).value, crlf: !!fields.crlf };
  const save = address => isChanged && remember({ draft: readDraft() }, address);
  save(editor.action); // the form for a new key has sent its name in the body
  editor.oninput = () => {
    isChanged = true;
    clearTimeout(saving);
    saving = setTimeout(save, 500); // browsers limit how often a page changes its history
  };
  editor.onsubmit = window.onbeforeunload = () => { save(); };
  editor.querySelector('.discard')?.addEventListener('click', () => {
    isChanged = false;
    remember({ draft: null });
  });
}

// The overview reads itself anew while it is visible. If that fails, it says so, and greys out the last state.
const overview = document.querySelector('#overview');
if (overview) {
  const interval = 5000, timeout = 15_000, unreached = document.querySelector('#unreached');
  let readAt = Date.now(), triedAt = readAt, isReading = false;
  const showAge = () => {
    const age = document.querySelector('#age');
    age.textContent = age.dataset.text.replace('{}', Math.round((Date.now() - readAt) / 1000));
  };
  const renew = async () => {
    const response = await fetch('overview?renew', { signal: AbortSignal.timeout(timeout) }).catch(() => null);
    const page = parse(await response?.text().catch(() => '') ?? ''), parts = [...page.querySelectorAll('#overview > *')];
    const reason = unreached.querySelector('p');
    unreached.hidden = parts.length > 0;
    if (!unreached.hidden) {
      reason.textContent = response?.status === 403 ? reason.dataset.ended : page.querySelector('.error')?.textContent ?? reason.dataset.unreached;
      document.title = unreached.querySelector('h1').textContent;
      return;
    }
    if (leavesForOtherUser(page)) return;
    const focusable = () => [...overview.querySelectorAll('a, input, button, summary')], focused = focusable().indexOf(document.activeElement);
    const wasOpen = new Map([...overview.querySelectorAll('details')].map(finding => [finding.firstChild.textContent, finding.open]));
    page.querySelectorAll('details').forEach(finding => { finding.open = wasOpen.get(finding.firstChild.textContent) ?? finding.open; });
    parts.forEach((part, i) => part.isEqualNode(overview.children[i]) || overview.children[i].replaceWith(part));
    focusable()[focused]?.focus({ preventScroll: true });
    [document.title, readAt] = [page.title, Date.now()];
  };
  const tick = async () => {
    showAge();
    if (isReading || document.hidden || Date.now() - triedAt < interval) return;
    isReading = true;
    await renew();
    [isReading, triedAt] = [false, Date.now()];
    showAge();
  };
  setInterval(tick, 1000);
  document.addEventListener('visibilitychange', tick);
  showAge();
}

document.addEventListener('focusin', event => {
  if (event.target.matches('.command input, #search')) event.target.select();
});

// "/" goes to the search, and the arrows move through lists of keys.
document.addEventListener('keydown', event => {
  if (event.target.matches('input, textarea, select, pre') || event.ctrlKey || event.metaKey || event.altKey) return;
  const rows = [...document.querySelectorAll('.tree summary, .tree li > a, .rows li > a')].filter(row => row.checkVisibility());
  const at = rows.indexOf(event.target.closest('summary, li > a'));
  const details = event.target.closest('summary')?.parentElement;
  if (event.key === ' ' && event.target.matches('a[role=checkbox]')) event.target.click();
  else if (event.key === '/') document.querySelector('#search')?.focus();
  else if (event.key === 'ArrowDown' && rows.length) rows[Math.min(at + 1, rows.length - 1)].focus();
  else if (event.key === 'ArrowUp' && at > 0) rows[at - 1].focus();
  else if (event.key === 'ArrowRight' && details) details.open = true;
  else if (event.key === 'ArrowLeft' && details) details.open = false;
  else return;
  event.preventDefault();
});

// The live view adds changes at the top. Each change is either a row, or counted in one note.
const live = document.querySelector('#live');
if (live) {
  const pause = document.querySelector('#pause'), filter = document.querySelector('#filter'), state = document.querySelector('#state');
  const maxRows = 1000, retryTime = 3000, first = Number(live.dataset.from);
  let source, connecting;
  let resume = first; // the page has each change before this revision, or a note about it
  let position = first; // the same for the present stream, which may have a filter
  let pausedAt = Infinity; // later rows are held back
  const isNote = row => row.matches('.note'), isChange = row => row.children.length > 0;
  const place = row => Number(row.dataset.place), isHeld = row => place(row) > pausedAt;
  const count = rows => rows.reduce((sum, row) => sum + (isChange(row) ? 1 : Number(row.dataset.count ?? 0)), 0);
  const text = row => [...row.querySelectorAll(':scope > :not(small)')].map(part => part.textContent).join(' ').toLowerCase();
  const passes = row => isNote(row) ? row.dataset.filter === filter.value // a note is about the stream that has sent it, and errors stay
    : !isChange(row) || !filter.value || text(row).includes(filter.value.toLowerCase());
  const insert = row => {
    let next = live.firstChild;
    while (next && place(next) > place(row)) next = next.nextSibling;
    for (let same = next; same && isChange(row) && place(same) === place(row); same = same.nextSibling) {
      if (same.firstChild.isEqualNode(row.firstChild)) return;
    }
    live.insertBefore(row, next);
  };
  // fold replaces the rows beyond maxRows by a note. A filter hides the notes of the stream without one, so it takes over those rows that it shows.
  const fold = rows => {
    const dropped = rows.slice(maxRows), note = document.createElement('li');
    if (dropped.length === 0) return;
    Object.assign(note.dataset, { place: place(dropped[0]), filter: dropped[0].dataset.filter, count: count(dropped) });
    Object.assign(note, { className: 'note', textContent: live.dataset.more.replace('0', note.dataset.count) });
    dropped[0].before(note);
    for (const row of dropped) {
      if (filter.value && !row.dataset.filter && isChange(row) && passes(row)) row.dataset.filter = filter.value;
      else row.remove();
    }
  };
  const show = () => {
    const groups = {};
    for (const row of live.children) (groups[[isHeld(row), row.dataset.filter]] ??= []).push(row);
    Object.values(groups).forEach(fold);
    const held = [];
    for (const row of live.children) {
      const isPassed = passes(row);
      if (isPassed && isHeld(row)) held.push(row);
      row.hidden = !isPassed || isHeld(row);
    }
    const texts = state.dataset, isOpen = source.readyState === EventSource.OPEN;
    state.textContent = !isOpen ? texts.again : pausedAt < Infinity ? `${texts.paused} ${count(held)}` : texts.open;
    state.className = isOpen ? '' : 'caution';
  };
  // A browser gives up after a refusal, and does not tell its reason. After the end of the session, the values must leave the page.
  const retry = async address => {
    const failed = source, stop = new AbortController();
    const response = await fetch(address, { signal: stop.signal }).catch(() => null);
    stop.abort();
    if (response?.status === 403) location.reload();
    else if (source === failed) connecting = setTimeout(connect, retryTime);
  };
  // The console filters before it drops the changes of a burst. So a new filter needs a new stream, which repeats the changes since the page was read.
  // A stream without a filter continues where the last such stream has ended. Its notes count the rows of filtered streams too, so those go.
  const connect = () => {
    const address = new URL(live.dataset.events, location), wanted = filter.value;
    position = wanted ? first : resume;
    Object.entries({ filter: wanted, from: position }).forEach(pair => address.searchParams.set(...pair));
    [...live.children].filter(row => row.dataset.filter).forEach(row => row.remove());
    clearTimeout(connecting);
    source?.close();
    source = new EventSource(address);
    source.onopen = show;
    source.onerror = () => {
      show();
      if (source.readyState === EventSource.CLOSED) retry(address);
    };
    source.onmessage = event => {
      const message = parse(event.data);
      if (message.querySelector('[data-sign-in]')) location.reload();
      if (leavesForOtherUser(message)) return source.close();
      // A note is about earlier changes than the rows of its message, but later ones than a pause.
      let between = (Number(message.querySelector('[data-revision]')?.dataset.revision) || position) - 0.25;
      for (const row of message.querySelectorAll('li')) {
        const revision = Number(row.querySelector('[data-revision]')?.dataset.revision);
        if (revision) between = revision + 0.5;
        Object.assign(row.dataset, { place: revision || between, filter: wanted });
        insert(row);
      }
      position = Number(event.lastEventId) || position;
      if (!wanted) resume = position;
      show();
    };
  };
  connect();
  pause.onclick = () => {
    pausedAt = pausedAt < Infinity ? Infinity : Math.max(position, resume) - 0.5;
    [pause.textContent, pause.dataset.other] = [pause.dataset.other, pause.textContent];
    show();
  };
  filter.oninput = () => {
    show();
    clearTimeout(connecting);
    connecting = setTimeout(connect, 300);
  };
}

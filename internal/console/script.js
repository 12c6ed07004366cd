// Loads folders, values and further pages in place. Without this script, their links open pages of their own.
'use strict';

const parse = text => new DOMParser().parseFromString(text, 'text/html');

// fetchPart returns an element of the page to which a link or a button leads. If the page has none, the browser goes there, which shows the reason.
async function fetchPart(link, selector, signal) {
  const address = link.href ?? link.formAction, form = link.href ? {} : { method: 'POST', body: new URLSearchParams({ [link.name]: link.value }) };
  const text = await fetch(address, { signal, ...form }).then(response => response.ok && response.text()).catch(() => null);
  const part = text && parse(text).querySelector(selector);
  if (!part && !signal?.aborted) location = address;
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
  if (hadFocus) first?.focus();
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
  const link = event.target.open && event.target.querySelector(':scope > ul > .more:only-child > a');
  if (link) load(link);
}, true);

document.addEventListener('click', event => {
  const target = event.target.closest('[data-load], .next, .copy');
  if (!target || event.ctrlKey || event.metaKey || event.shiftKey) return;
  event.preventDefault();
  if (target.matches('.next')) scan(target.closest('.scan'));
  else if (target.matches('[data-load]')) load(target);
  else {
    const command = target.previousElementSibling;
    command.select(); // without TLS, only pages on localhost may write to the clipboard
    navigator.clipboard?.writeText(command.value).then(() => { target.textContent = target.dataset.done; }, () => {});
  }
});

document.querySelectorAll('a[data-auto], [data-auto] .next').forEach(link => link.click());

// These pages may answer the form that reveals a secret. Reload and Back then hide the secret, and do not ask to send the form again.
if (document.querySelector('.value, .versions, textarea[name]')) history.replaceState(null, '', location.href);

document.addEventListener('focusin', event => {
  if (event.target.matches('.command input, #search')) event.target.select();
});

// "/" goes to the search, and the arrows move through lists of keys.
document.addEventListener('keydown', event => {
  if (event.target.matches('input, textarea, select, pre') || event.ctrlKey || event.metaKey || event.altKey) return;
  const rows = [...document.querySelectorAll('.tree summary, .tree li > a, .rows li > a')].filter(row => row.checkVisibility());
  const at = rows.indexOf(event.target.closest('summary, li > a'));
  const folder = event.target.closest('summary')?.parentElement;
  if (event.key === '/') document.querySelector('#search')?.focus();
  else if (event.key === 'ArrowDown' && rows.length) rows[Math.min(at + 1, rows.length - 1)].focus();
  else if (event.key === 'ArrowUp' && at > 0) rows[at - 1].focus();
  else if (event.key === 'ArrowRight' && folder) folder.open = true;
  else if (event.key === 'ArrowLeft' && folder) folder.open = false;
  else return;
  event.preventDefault();
});

// The live view adds changes at the top. While it is paused, it keeps the last ones.
const live = document.querySelector('#live');
if (live) {
  const pause = document.querySelector('#pause'), filter = document.querySelector('#filter'), state = document.querySelector('#state');
  const maxRows = 1000, source = new EventSource(live.dataset.events);
  let held = [], isPaused = false;
  const text = row => [...row.querySelectorAll(':scope > :not(small)')].map(part => part.textContent).join(' ').toLowerCase();
  const hide = row => { row.hidden = row.children.length > 0 && !text(row).includes(filter.value.toLowerCase()); }; // notes stay
  const show = () => {
    const texts = state.dataset;
    state.textContent = [texts.again, isPaused ? `${texts.paused} ${held.length}` : texts.open, texts.ended][source.readyState];
    if (isPaused) return;
    held.forEach(hide);
    live.prepend(...held.reverse());
    held = [];
    while (live.children.length > maxRows) live.lastChild.remove();
  };
  source.onopen = source.onerror = show;
  source.onmessage = event => {
    held = [...held, ...parse(event.data).querySelectorAll('li')].slice(-maxRows);
    show();
  };
  pause.onclick = () => {
    isPaused = !isPaused;
    [pause.textContent, pause.dataset.other] = [pause.dataset.other, pause.textContent];
    show();
  };
  filter.oninput = () => [...live.children].forEach(hide);
}

/** Components that several pages share. */
import { now } from './api.js';
import { html, useEffect, useRef, useState } from './html.js';
import { linkToNode, narrow } from './route.js';
import { duration, storyBetween } from './time.js';

/** How things are, the worst first. Maintenance is no failure: somebody is working there. */
export const CONDITIONS = ['failing', 'warning', 'maintenance', 'passing', 'unchecked', 'unknown'];

export const worst = conditions => CONDITIONS.find(one => conditions.includes(one)) ?? 'unchecked';

/** The worst first. */
export const byCondition = (a, b) => CONDITIONS.indexOf(a.Condition) - CONDITIONS.indexOf(b.Condition);

/** How many are in each condition. */
export function countConditions(things) {
  const counts = {};
  for (const { Condition } of things) counts[Condition] = (counts[Condition] ?? 0) + 1;
  return counts;
}

export const many = (count, one, several = `${one}s`) => `${count.toLocaleString('en')} ${count === 1 ? one : several}`;

/** Joins phrases for a headline. A phrase may start with the name of a service, which keeps its case. */
export const sentence = phrases => phrases.filter(Boolean).join(', ').replace(/^(the |this |delivery is on hold|revision \d)/, start => start[0].toUpperCase() + start.slice(1));

export const WORDS = {
  failing: 'failing',
  warning: 'warning',
  maintenance: 'in maintenance',
  passing: 'passing',
  unchecked: 'not checked',
  unknown: 'unknown',
  incomplete: 'nodes are missing',
  offline: 'offline',
  running: 'running',
  paused: 'paused',
};

/** Whether every word of `find` is somewhere in the texts. */
export function contains(texts, find) {
  const all = texts.join('\n').toLowerCase();
  return find.toLowerCase().split(/\s+/).every(word => all.includes(word));
}

/** Each state has a shape of its own, so that colour says nothing alone. */
const SHAPES = {
  failing: html`<path d="M5 1h6l4 4v6l-4 4H5l-4-4V5z" /><path class="on" d="m5.5 5.5 5 5m0-5-5 5" />`,
  warning: html`<path d="M8 1.2 15.4 14.4H.6z" /><path class="on" d="M8 5.8v4M8 11.9v.2" />`,
  maintenance: html`<rect x="1" y="1" width="14" height="14" rx="3" /><path class="on" d="M6 5v6M10 5v6" />`,
  passing: html`<circle cx="8" cy="8" r="7" /><path class="on" d="m5 8.3 2.1 2.1L11 6" />`,
  unchecked: html`<circle class="hollow" cx="8" cy="8" r="5.5" />`,
  unknown: html`<circle class="hollow" cx="8" cy="8" r="5.5" />`,
  incomplete: html`<circle class="hollow" cx="8" cy="8" r="5.5" /><path d="M8 2.5a5.5 5.5 0 0 0 0 11z" />`,
  running: html`<circle cx="8" cy="8" r="7" /><path class="on" d="m7 5 3 3-3 3" />`,
  paused: html`<circle cx="8" cy="8" r="7" /><path class="on" d="M6.3 5.5v5M9.7 5.5v5" />`,
  offline: html`<circle cx="8" cy="8" r="7" /><path class="on" d="M5 8h6" />`,
};

export const State = ({ of }) =>
  html`<svg class="state ${of}" viewBox="0 0 16 16" role="img" aria-label=${WORDS[of]}>${SHAPES[of]}</svg>`;

const ICONS = {
  services: 'M3 3h5v5H3zM12 3h5v5h-5zM3 12h5v5H3zM12 12h5v5h-5z',
  nodes: 'M3 4h14v5H3zM3 11h14v5H3zM6 6.5h.1M6 13.5h.1',
  fleet: 'M7.5 3h5v4h-5zM2 13h4v4H2zM8 13h4v4H8zM14 13h4v4h-4zM10 7v6M4 13v-3h12v3',
  keys: 'M12.5 3a4.5 4.5 0 1 1-4 6.6L3 15v2.5h3V15h2v-2h1.5l1-1.2M13.5 6.5h.1',
  search: 'M9 3a6 6 0 1 0 0 12A6 6 0 0 0 9 3zM13.5 13.5 17 17',
  copy: 'M7 7h9v9H7zM4 13V4h9',
  done: 'm4 10.5 4 4 8-9',
  folder: 'M2.5 5h5l2 2h8v8.5h-15z',
  key: 'M5 3h7l3.5 3.5V17H5zM12 3v3.5h3.5',
  back: 'M12 4 6 10l6 6',
  cluster: 'M10 3v4M10 13v4M4.5 6.5l3.3 2M12.2 11.5l3.3 2M4.5 13.5l3.3-2M12.2 8.5l3.3-2M10 7.5a2.5 2.5 0 1 0 0 5 2.5 2.5 0 0 0 0-5z',
  mesh: 'M3 7h13M13 4l3 3-3 3M17 13H4M7 10l-3 3 3 3',
  access: 'M10 2.5 4 5v5c0 3.6 2.6 6.3 6 7.5 3.4-1.2 6-3.9 6-7.5V5zM7.5 10l2 2 3.5-4',
  theme: 'M10 3a7 7 0 1 0 0 14zM10 3a7 7 0 0 1 0 14',
};

export const Icon = ({ of }) => html`<svg class="icon" viewBox="0 0 20 20" aria-hidden="true"><path d=${ICONS[of]} /></svg>`;

export const Tags = ({ of }) => html`<span class="tags">${of.map(tag => html`<i>${tag}</i>`)}</span>`;

/** Text that people carry elsewhere. */
export function Copy({ text, label = text }) {
  const [done, set] = useState(false);
  useEffect(() => {
    const timer = done && setTimeout(() => set(false), 1500);
    return () => clearTimeout(timer);
  }, [done]);
  const copy = async () => set(await toClipboard(text));
  return html`<button type="button" class="copy" onClick=${copy} aria-label=${done ? 'Copied' : label === text ? `Copy ${text}` : label}>
    <span>${label}</span><${Icon} of=${done ? 'done' : 'copy'} />
  </button>`;
}

/** Without TLS browsers offer no clipboard, but they still copy what is selected. */
async function toClipboard(text) {
  if (navigator.clipboard) return navigator.clipboard.writeText(text).then(() => true, () => false);
  const area = document.body.appendChild(Object.assign(document.createElement('textarea'), { value: text, className: 'unseen' }));
  area.select();
  const copied = document.execCommand('copy');
  area.remove();
  return copied;
}

/** @typedef {{ condition: string, title: string, note?: string, detail?: string, since?: number, href: string }} Issue */

/** A problem, as a link to its details. */
export const IssueCard = ({ condition, title, note, detail, since, href, at }) => html`<a class="cause ${condition}" href=${href}>
  <${State} of=${condition} />
  <h2>${title}</h2>
  ${note && html`<p>${note}</p>`}
  ${since > 0 && html`<time>${duration(at - since)}</time>`}
  ${detail && html`<pre>${detail}</pre>`}
</a>`;

const NARROWEST = 4;

/** A span of time, drawn: the higher the red, the more of the instances failed. What nobody recorded is a thin line. */
export function Strip({ story, span, label = 'Health history' }) {
  const place = at => ((at - span.from) / (span.to - span.from)) * 1000;
  const bars = storyBetween(story, span).flatMap(({ from, to, counts = {} }) => {
    const all = Object.values(counts).reduce((sum, count) => sum + count, 0);
    const x = place(from);
    if ((counts.unknown ?? 0) === all) return { of: 'unknown', x, width: place(to) - x, y: 9, height: 2 };
    let top = 0;
    return CONDITIONS.filter(of => counts[of]).map(of => {
      const height = (counts[of] / all) * 20;
      top += height;
      // A short failure is one, too.
      const width = Math.max(place(to) - x, of === 'passing' ? 0 : NARROWEST);
      return { of, x, width, y: top - height, height };
    });
  });
  const drawn = bars.sort((a, b) => CONDITIONS.indexOf(b.of) - CONDITIONS.indexOf(a.of));
  return html`<svg class="strip" viewBox="0 0 1000 20" preserveAspectRatio="none" role="img" aria-label=${label}>
    ${drawn.map(({ of, ...at }) => html`<rect class=${of} ...${at} />`)}
  </svg>`;
}

/** A figure among others of its kind, drawn. */
export const Bar = ({ of, most, children }) => html`<span class="bar">
  <svg viewBox="0 0 100 6" preserveAspectRatio="none" aria-hidden="true"><rect width="100" height="6" /><rect class="on" width=${most > 0 ? (of / most) * 100 : 0} height="6" /></svg>
  ${children}
</span>`;

const WALL_FROM = 24;

/** Many nodes at a glance, each at its place whatever happens. The list below says the same to who does not see it. */
export const Wall = ({ nodes }) =>
  nodes.length >= WALL_FROM && html`<div class="wall" aria-hidden="true">
    ${nodes.map(({ Name, Condition }) => html`<a key=${Name} class=${Condition} title=${`${Name}: ${WORDS[Condition]}`} tabindex="-1" href=${linkToNode(Name)} />`)}
  </div>`;

/** What stands above a list with strips in it. */
export const Columns = ({ names: [first, last], span, shown }) =>
  shown && html`<div class="columns" aria-hidden="true"><span>${first}</span><span>last ${duration(span.to - span.from)}</span><span>${last}</span></div>`;

/** The time. The component is shown again every `every_ms`, since it says how long ago something was. */
export function useNow(every_ms = 10_000) {
  const [, again] = useState(0);
  useEffect(() => {
    const timer = setInterval(() => again(count => count + 1), every_ms);
    return () => clearInterval(timer);
  }, [every_ms]);
  return now();
}

/** Things in the order they had when the page was opened, new ones last: nothing moves under the finger. */
export function useOrder(things, keyOfThing, compare) {
  const places = useRef(new Map()).current;
  for (const key of [...things].sort(compare).map(keyOfThing)) if (!places.has(key)) places.set(key, places.size);
  return [...things].sort((a, b) => places.get(keyOfThing(a)) - places.get(keyOfThing(b)));
}

/** Filters as one types; `/` leads here from anywhere on the page. */
export const Search = ({ route, what }) => html`<label class="search"><${Icon} of="search" /><span class="unseen">${what}</span>
  <input type="search" value=${route.query.get('find') ?? ''} placeholder=${what} autocomplete="off" autocapitalize="off"
    spellcheck=${false} onInput=${event => narrow(route, { find: event.target.value, after: '' })} />
  <kbd aria-hidden="true">/</kbd>
</label>`;

/** What stands where an answer would, while there is none. */
export function Instead({ answer, children }) {
  if (answer.data !== undefined) return null;
  if (!answer.error) return html`<div class="waiting" aria-busy="true"><i /><i /><i /><span class="unseen">Loading</span></div>`;
  if (answer.error.kind === 'missing' && children) return children;
  const [title, advice] = EXPLAINED[answer.error.kind];
  return html`<div class="empty">
    <h2>${title}</h2>
    <p>${advice}</p>
    ${answer.error.kind !== 'lost' && html`<pre>${answer.error.message}</pre>`}
  </div>`;
}

/** Says what could not be done, and why. */
export const Refused = ({ what, failure }) => failure && html`<p class="note failing" role="alert">${failure.mayApply ? 'Not confirmed' : what}: ${failure.message}</p>`;

/** A button that works: it says so, cannot be pressed twice, and hands on what went wrong. */
export function Work({ label, busy, done, onFailure, ...more }) {
  const [working, set] = useState(false);
  const run = async () => {
    set(true);
    onFailure?.();
    await done().catch(error => onFailure?.(error));
    set(false);
  };
  return html`<button type="button" disabled=${working} onClick=${run} ...${more}>${working ? busy : label}</button>`;
}

/** Asks before what cannot be brought back, and says how much it is. */
export function Sure({ label, question, busy, done, onFailure, style = 'danger' }) {
  const [asked, set] = useState();
  const element = useRef();
  // The pressed button disappears, so the keyboard focus moves to Cancel, and then back.
  useEffect(() => {
    if (asked !== undefined) (asked ? element.current.lastElementChild : element.current).focus();
  }, [asked]);
  if (!asked) return html`<button type="button" ref=${element} class=${style} onClick=${() => set(true)}>${label}</button>`;
  return html`<span class="sure" ref=${element} role="group" aria-label=${question}>
    ${question} <${Work} class=${style} done=${() => done().then(() => set(false))} ...${{ label, busy, onFailure }} /><button type="button" onClick=${() => set(false)}>Cancel</button>
  </span>`;
}

const EXPLAINED = {
  lost: ['The agent is unreachable', 'Retrying automatically. Check your network connection and that the agent is running.'],
  'sign-in': ['Permission denied', 'Sign in with a token that has read access.'],
  denied: ['Permission denied', 'Sign in with a token that has read access.'],
  missing: ['Not found', 'This item may have been deleted.'],
  refused: ['Request rejected', 'The agent returned this error:'],
  broken: ['Request failed', 'Retrying automatically. The agent returned this error:'],
};

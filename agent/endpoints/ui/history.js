// @ts-check
/** The history of a hub's fleet: what happened, when, and on whose request. */
import { linkToFleet, linkToHistory } from './fleet-status.js';
import { html } from './html.js';
import { useLive } from './live.js';
import { Icon, Instead, many, State } from './parts.js';

/** @typedef {{ Name: string, Time: string, Text: string }} EventSite */
/** @typedef {{ Time: string, Kind: string, Title: string, Actor: string, AccessorID: string, Revision: number | null, Text: string, Sites: EventSite[] }} FleetEvent */

const EVENTS_SHOWN = 100;
const SITES_SHOWN = 3;

/** @type {Record<string, string>} */
const CONDITIONS = {
  'rollout-complete': 'passing',
  'stage-passed': 'passing',
  'rollout-undone': 'warning',
  'rollout-halted': 'failing',
  'site-failed': 'failing',
  'site-failed-late': 'failing',
  'site-rejected': 'failing',
  'site-reverted': 'failing',
};

/** @param {{ route: import('./fleet-status.js').Route }} props */
export function History({ route }) {
  const { site, revision, all } = Object.fromEntries(route.query);
  const filter = { ...(site && { site }), ...(revision && { revision }) };
  const answer = useLive(`/v1/fleet/history?stale&${new URLSearchParams({ ...filter, limit: String(all ? 0 : EVENTS_SHOWN) })}`);
  /** @type {FleetEvent[]} */
  const events = answer.data ?? [];
  const selection = [site && `site ${site}`, revision && `revision ${revision}`].filter(Boolean).join(' and ');
  return html`
    <a class="back" href=${linkToFleet()}><${Icon} of="back" />Fleet</a>
    <div class="headline"><h1>History</h1></div>
    ${selection && html`<p class="note filter"><b>Events about ${selection}</b><a class="button" href=${linkToHistory()}>Show all</a></p>`}
    <${Instead} answer=${answer} />
    ${answer.data?.length === 0 && html`<div class="empty"><p>No events.</p></div>`}
    <ol class="rows history">${events.map(event => html`<${EventRow} key=${`${event.Time} ${event.Kind} ${event.Sites[0]?.Name ?? event.Text}`} event=${event} />`)}</ol>
    ${!all && events.length === EVENTS_SHOWN && html`<p class="more"><a class="button" href=${linkToHistory({ ...filter, all: '1' })}>Show older events</a></p>`}`;
}

/** @param {{ event: FleetEvent }} props */
function EventRow({ event: { Time: time, Kind: kind, Title: title, Actor: actor, AccessorID: accessor, Revision: revision, Text: text, Sites: sites } }) {
  const more = sites.slice(SITES_SHOWN);
  return html`<li>
    <div class="row">
      ${Object.hasOwn(CONDITIONS, kind) && html`<${State} of=${CONDITIONS[kind]} />`}
      <b>${title}</b>
      ${revision !== null && html`<a href=${linkToHistory({ revision: String(revision) })}>revision ${revision}</a>`}
      <span class="said">by ${accessor ? html`<code>${accessor}</code>` : actor === 'hub' ? 'the hub' : 'an operator'}</span>
      <time datetime=${time}>${new Date(time).toLocaleString()}</time>
    </div>
    ${text && html`<p>${text}</p>`}
    ${sites.slice(0, SITES_SHOWN).map(siteLine)}
    ${more.length > 0 && html`<details><summary>${many(more.length, 'more site')}</summary>${more.map(siteLine)}</details>`}
  </li>`;
}

/** @param {EventSite} site */
const siteLine = ({ Name: name, Text: text }) => html`<p><a href=${linkToHistory({ site: name })}>${name}</a>${text && `: ${text}`}</p>`;

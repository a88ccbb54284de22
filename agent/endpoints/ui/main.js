/** The application shell: navigation, sign-in state and connection status. */
import { LateFailures } from './actions.js';
import { Client, local, PageClient, useClient } from './client.js';
import { hasDraft, mayDiscardDraft } from './draft.js';
import { html, render, useEffect, useMemo, useRef, useState } from './html.js';
import { forgetAll, retry, useAnswer, useConnection, useDatacenters, useOverview } from './live.js';
import { SignIn, signOut } from './login.js';
import { Icon, Instead, useNow, worst } from './parts.js';
import { visitor } from './visitor.js';
import { linkTo, useRoute } from './route.js';
import { duration } from './time.js';
import { Access } from './access-loader.js';
import { Agent } from './agent.js';
import { Approvals } from './approvals.js';
import { Cluster } from './cluster.js';
import { Fleet } from './fleet.js';
import { useFleet } from './fleet-status.js';
import { History } from './history.js';
import { Keys } from './keys.js';
import { Mesh } from './mesh.js';
import { NodePage } from './node.js';
import { Nodes } from './nodes.js';
import { Rollout } from './rollout.js';
import { Service } from './service.js';
import { Services } from './services.js';
import { SitePage } from './site.js';
import { useStatus } from './status.js';

const PAGES = [
  { page: 'services', title: 'Services', show: route => html`<${route.name ? Service : Services} key=${route.name} route=${route} />` },
  { page: 'fleet', title: 'Fleet', query: { dc: '' }, show: route => html`<${route.name ? SitePage : Fleet} key=${route.name} route=${route} />`, isThere: ({ mayReadFleet }) => mayReadFleet },
  { page: 'rollout', parent: 'fleet', show: () => html`<${Rollout} />` },
  { page: 'history', parent: 'fleet', show: route => html`<${History} route=${route} />` },
  { page: 'approvals', parent: 'fleet', show: route => html`<${Approvals} route=${route} />` },
  {
    page: 'nodes',
    title: 'Nodes',
    show: route => html`<${route.name ? NodePage : Nodes} key=${linkTo('nodes', route.name)} route=${route} />`,
  },
  { page: 'keys', title: 'Keys', show: route => html`<${Keys} route=${route} />` },
  { page: 'mesh', title: 'Mesh', show: route => html`<${Mesh} route=${route} />`, isThere: ({ overview }) => Boolean(overview?.Mesh) },
  { page: 'cluster', title: 'Cluster', show: () => html`<${Cluster} />` },
  { page: 'access', title: 'Access', show: route => html`<${Access} route=${route} />`, isThere: () => visitor.AccessControl },
  // The name in the corner leads there.
  { page: 'agent', show: route => html`<${Agent} route=${route} />` },
];

/** Shows nothing but the way in while the agent wants to know who asks. */
function Door() {
  const [visit, again] = useState(0);
  const [wants, setWants] = useState(false);
  const { data, error } = useAnswer('/v1/internal/ui/login', visit);
  const next = () => {
    forgetAll();
    setWants(false);
    again(count => count + 1);
  };
  const denied = () => ((visitor.SignedIn = false), next());
  if (wants || error?.kind === 'sign-in') return html`<${SignIn} onDone=${next} onCancel=${wants && next} />`;
  if (data) Object.assign(visitor, data);
  if (error && (!data || error.kind !== 'lost')) return html`<main><${Instead} answer=${{ error }} /></main>`;
  return data && html`<${Routed} key=${data.SignedIn} onSignIn=${() => setWants(true)} onSignOut=${() => signOut().finally(next)} onDenied=${denied} />`;
}

/** The only place where the address selects a datacenter. */
function Routed(props) {
  const route = useRoute();
  const remote = route.query.get('dc') ?? '';
  const client = useMemo(() => new Client(remote), [remote]);
  return html`<${PageClient.Provider} value=${client}><${App} route=${route} ...${props} /><//>`;
}

function App({ route, onSignIn, onSignOut, onDenied }) {
  const { remote } = useClient();
  const { lost, stale, led } = useConnection();
  // A datacenter that is not a hub yet has the page too, to invite its first site.
  const mayReadFleet = Boolean(useFleet().answers[0].data);
  const { data: overview, error } = useOverview();
  // The session has ended, or the token is gone. An edited key stays on the screen, so that it can be copied.
  useEffect(() => {
    if (error?.kind === 'denied' && !remote && visitor.SignedIn && !hasDraft()) onDenied();
  }, [error, route]);
  const agent = useAnswer('/v1/agent/self', Boolean(lost), { client: local }).data?.Config;
  const main = useRef();
  const page = PAGES.find(({ page }) => page === route.page) ?? PAGES[0];

  // Who uses a screen reader or the keyboard starts at the new page's top, as after any link.
  const place = `${route.page}/${route.name}/${route.query.get('cause')}`;
  const first = useRef(place);
  useEffect(() => {
    if (first.current === place) return;
    first.current = place;
    scrollTo(0, 0);
    main.current.focus({ preventScroll: true });
  }, [place]);
  useEffect(() => addEventListener('keydown', toSearch), []); // for as long as the page is there

  return html`
    <a class="skip" href="#main" onClick=${event => (event.preventDefault(), main.current.focus())}>Skip to content</a>
    <header class="top">
      <div class="site">
        <a href=${linkTo('services')} aria-label="Overview"><${Mark} route=${route} lost=${lost} isCurrent=${!stale && led} site=${agent?.NodeName} /></a>
        <a href=${linkTo('agent', '', { dc: '' })} aria-current=${page.page === 'agent' ? 'page' : undefined}><b>${agent?.NodeName ?? 'lictor'}</b></a>
        <${DataCentre} />
      </div>
      <nav aria-label="Pages">
        ${PAGES.filter(({ title, isThere }) => title && isThere?.({ overview, mayReadFleet }) !== false).map(({ page: name, title, query }) => html`<a key=${name} href=${linkTo(name, '', query)} aria-current=${name === (page.parent ?? page.page) ? 'page' : undefined}>
          <${Icon} of=${name} />${title}
        </a>`)}
      </nav>
      <${Theme} />
      ${visitor.AccessControl && (visitor.SignedIn
        ? html`<button type="button" class="bare" onClick=${() => mayDiscardDraft() && onSignOut()}>Sign out</button>`
        : html`<button type="button" class="bare" onClick=${() => mayDiscardDraft() && onSignIn()}>Sign in</button>`)}
    </header>
    ${lost && html`<${Lost} ...${lost} />`}
    ${!lost && !led && html`<div class="lost" role="status"><p><b>${remote ? `${remote} is unreachable, or has no leader.` : 'No cluster leader.'}</b> Writes are unavailable, and this data may be stale.</p></div>`}
    ${!lost && led && stale && html`<div class="lost" role="status"><p><b>This data could not be refreshed.</b> ${stale.message}</p></div>`}
    <${LateFailures} />
    <main key=${remote} id="main" ref=${main} tabindex="-1" class=${lost ? 'old' : ''}>${page.show(route)}</main>
  `;
}

/** What the files `icon-*.svg` draw: here it has to show when nothing can be loaded any more. */
const MARKS = { passing: 'm9 16.5 5 5 9-11', warning: 'M16 8v9M16 23.5v.1', failing: 'm10 10 12 12m0-12L10 22', lost: 'M9 16h14' };

/** Which datacenter the page shows: a menu once there are several. A hub's sites are opened from the Fleet page. */
function DataCentre() {
  const known = useDatacenters() ?? [];
  const [own, chosen] = [local.datacenter, useClient().datacenter];
  const all = [...new Set([own, ...known, chosen])].filter(Boolean);
  if (all.length < 2) return html`<small>${own}</small>`;
  return html`<select aria-label="Datacenter" value=${chosen} onChange=${event => (location.hash = linkTo('services', '', { dc: event.target.value === own ? '' : event.target.value }))}>
    ${all.map(name => html`<option value=${name}>${name}</option>`)}
  </select>`;
}

/** The mark in the corner, the tab's icon and its title are the state of everything, seen from afar. */
function Mark({ route, lost, isCurrent, site = 'lictor' }) {
  const overview = useOverview().data;
  const status = useStatus(route);
  const conditions = [...(overview?.Causes ?? []).map(({ Condition }) => Condition), ...status.issues.map(({ condition }) => condition)];
  const count = (overview?.CauseCount ?? 0) + status.count;
  const isKnown = !lost && (count > 0 || (overview && isCurrent && status.isComplete));
  const state = !isKnown ? 'lost' : worst([...conditions, count > 0 ? 'warning' : 'passing']);
  const note = !isKnown ? '(?) ' : count > 0 ? `(${count}) ` : '';
  useEffect(() => {
    document.querySelector('link[rel=icon]').href = new URL(`icon-${state}.svg`, import.meta.url).href;
    document.title = `${note}${site}`;
  }, [state, note, site]);
  return html`<svg class=${`mark of-${state}`} viewBox="0 0 32 32" aria-hidden="true">
    <rect width="32" height="32" rx="8" /><path d=${MARKS[state]} />
  </svg>`;
}

function Lost({ since, next }) {
  const at = useNow(1000);
  return html`<div class="lost" role="status">
    <p><b>The agent is unreachable.</b> This data is ${duration(at - since)} old.</p>
    <button type="button" onClick=${retry}>Retry now${next > at ? ` (${Math.ceil((next - at) / 1000)})` : ''}</button>
  </div>`;
}

const THEMES = { '': 'system', light: 'light', dark: 'dark' };

function Theme() {
  const [theme, set] = useState(localStorage.getItem('lictor-theme') ?? '');
  const next = () => {
    const names = Object.keys(THEMES);
    const chosen = names[(names.indexOf(theme) + 1) % names.length];
    localStorage.setItem('lictor-theme', chosen);
    dispatchEvent(new Event('storage'));
    set(chosen);
  };
  const label = `Theme: ${THEMES[theme]}`;
  return html`<button type="button" class="bare" onClick=${next} title=${label} aria-label=${label}><${Icon} of="theme" /></button>`;
}

function toSearch(event) {
  if (event.key !== '/' || event.ctrlKey || event.metaKey || event.target.closest('input, textarea')) return;
  const search = document.querySelector('input[type=search]');
  if (search) event.preventDefault();
  search?.focus();
}

render(html`<${Door} />`, document.body);

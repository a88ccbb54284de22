/** The Cluster page: servers, members, datacenters and peers. */
import { useFailure } from './actions.js';
import { useClient } from './client.js';
import { html } from './html.js';
import { useAnswer, useDatacenters, useEvery } from './live.js';
import { Bar, Instead, many, Refused, State, Sure } from './parts.js';
import { useAllowed } from './rights.js';
import { linkTo } from './route.js';
import { duration } from './time.js';

const LEFT = 3;
const FAILED = 4;
const MEMBERS_SHOWN = 300;

export function Cluster() {
  const client = useClient();
  const health = useEvery('/v1/operator/autopilot/health');
  const members = useEvery(!client.remote && '/v1/agent/members');
  const [failure, setFailure] = useFailure('the cluster');
  const [mayOperate] = useAllowed(['operator', 'write']);
  const report = health.data;
  return html`
    ${report ? html`<${Headline} ...${report} />` : html`<${Instead} answer=${health} />`}
    <${Refused} what="Request failed" failure=${failure} />
    ${report && html`<${Servers} servers=${report.Servers} ...${{ mayOperate, setFailure }} />`}
    <${DataCentres} />
    <${Peers} />
    ${client.remote && html`<p class="more">Only the agents of ${client.remote} know its members. See its <a href=${linkTo('nodes')}>nodes</a>.</p>`}
    ${members.data && html`<${Members} members=${members.data} ...${{ mayOperate, setFailure }} />`}`;
}

function Headline({ Servers: servers, FailureTolerance: spare }) {
  const well = servers.filter(one => one.Healthy).length;
  const all = servers.length === 1 ? 'The only server is healthy' : `All ${servers.length} servers are healthy`;
  return html`<div class="headline">
    <h1 aria-live="polite">${well === servers.length ? all : `${well} of ${many(servers.length, 'server')} are healthy`}</h1>
    <p>${spare > 0 ? `The cluster tolerates ${many(spare, 'server failure')}.` : 'No failure tolerance: if a voter fails, the cluster loses its quorum and rejects writes.'}</p>
  </div>`;
}

/** "1.5ms" → 1.5 */
function milliseconds(text) {
  const [, number, unit] = /^([\d.]+)(ns|µs|ms|s|m)/.exec(text) ?? [0, 0, 'ms'];
  return number * { ns: 1e-6, µs: 1e-3, ms: 1, s: 1e3, m: 6e4 }[unit];
}

function Servers({ servers, mayOperate, setFailure }) {
  const client = useClient();
  const newest = Math.max(...servers.map(one => one.LastIndex));
  const behind = one => newest - one.LastIndex;
  const most = Math.max(100, ...servers.map(behind));
  const contact = one => milliseconds(one.LastContact);
  const longest = Math.max(200, ...servers.map(contact));
  const handOver = () => client.ask('/v1/operator/raft/transfer-leader', { method: 'POST' });
  return html`<section aria-label="Servers"><ul class="rows">
    ${servers.map(one => html`<li class="row figures" key=${one.ID}>
      <${State} of=${one.Healthy ? 'passing' : 'failing'} />
      <b>${one.Name}</b>
      <span class="tags"><i>${one.Leader ? 'leader' : one.Voter ? 'voter' : 'non-voter'}</i>${one.Address}</span>
      <${Bar} of=${behind(one)} most=${most}>${behind(one) ? `${many(behind(one), 'write')} behind` : 'up to date'}<//>
      <${Bar} of=${contact(one)} most=${longest}>${one.Leader ? 'leader' : `last contact ${duration(contact(one))} ago`}<//>
      ${one.Leader && mayOperate && servers.length > 1 && html`<${Sure} style="" question=${`Make another server the leader of ${client.datacenter}?`} label="Transfer leadership" busy="Transferring" done=${handOver} onFailure=${setFailure} />`}
    </li>`)}
  </ul></section>`;
}

function DataCentres() {
  const client = useClient();
  const names = useDatacenters() ?? [];
  const isFederated = !client.remote && names.length > 1 && names.includes(client.datacenter);
  const links = useEvery(isFederated && '/v1/operator/links?no-sites').data ?? [];
  if (!isFederated) return null;
  return html`<section aria-label="Datacenters"><h2>Datacenters</h2><ul class="causes">
    ${names.map(name => {
      const unconnected = name === client.datacenter ? 'this datacenter' : 'not connected to this server';
      const trips = links.filter(link => link.Datacenter === name && link.RoundTripMs >= 0).map(link => link.RoundTripMs);
      return html`<li><a class="card" href=${linkTo('services', '', { dc: name })}>
        <b>${name}</b><span>${trips.length > 0 ? `${Math.min(...trips).toFixed(1)} ms round trip` : unconnected}</span>
      </a></li>`;
    })}
  </ul></section>`;
}

const PEER = { ACTIVE: 'passing', PENDING: 'unchecked', ESTABLISHING: 'unchecked' };

/** Other clusters that see some services of this one. */
function Peers() {
  const peers = useEvery('/v1/peerings', 15_000).data;
  if (!peers?.length) return null;
  return html`<section aria-label="Peers"><h2>Peers</h2><ul class="rows">
    ${peers.map(({ Name, State: state, StreamStatus: { ImportedServices: seen, ExportedServices: shared }, LastError }) => html`<li class="row figures" key=${Name}>
      <${State} of=${PEER[state] ?? 'failing'} />
      <b>${Name}</b>
      <span class="said">${state === 'ACTIVE' ? `${many(seen.length, 'service')} imported, ${shared.length} exported` : LastError ?? 'not connected yet'}</span>
    </li>`)}
  </ul></section>`;
}

/** How long a message takes there and back between two places, in milliseconds. */
function roundTrip(a, b) {
  const apart = Math.hypot(...a.Vec.map((one, axis) => one - b.Vec[axis])) + a.Height + b.Height;
  return Math.max(apart, apart + a.Adjustment + b.Adjustment) * 1000;
}

function Members({ members, mayOperate, setFailure }) {
  const client = useClient();
  const places = useEvery('/v1/coordinate/nodes', 15_000).data ?? [];
  const agent = useAnswer('/v1/agent/self').data;
  const placeOf = new Map(places.map(({ Node, Coord }) => [Node, Coord]));
  const own = agent?.Config.NodeName;
  const isKnown = one => one.Name !== own && placeOf.has(own) && placeOf.has(one.Name);
  const distance = one => (isKnown(one) ? roundTrip(placeOf.get(own), placeOf.get(one.Name)) : 0);
  const sorted = [...members].sort((a, b) => (b.Status === FAILED) - (a.Status === FAILED) || distance(a) - distance(b) || a.Name.localeCompare(b.Name));
  const most = Math.max(1, ...members.map(distance));
  const forget = name => client.ask(`/v1/agent/force-leave/${encodeURIComponent(name)}`, { method: 'PUT', query: { prune: '' } });
  return html`<section aria-label="Members"><h2>${many(members.length, 'member')} (nearest first)</h2><ul class="rows">
    ${sorted.slice(0, MEMBERS_SHOWN).map(one => html`<li class="row figures" key=${one.Name}>
      <${State} of=${one.Status === FAILED ? 'failing' : one.Status === LEFT ? 'unchecked' : 'passing'} />
      <b>${one.Name}</b>
      <span class="tags">${one.Tags.role === 'consul' && html`<i>server</i>`}${one.Addr}</span>
      ${one.Status === FAILED || one.Status === LEFT
        ? html`<span class="amount">${one.Status === LEFT ? 'left' : 'failed'}</span>`
        : html`<${Bar} of=${distance(one)} most=${most}>${one.Name === own ? 'this agent' : isKnown(one) ? `${distance(one).toFixed(1)} ms` : 'not measured yet'}<//>`}
      ${one.Status === FAILED && mayOperate && html`<${Sure} label="Remove" question=${`Remove this member from ${client.datacenter}?`} busy="Removing" done=${() => forget(one.Name)} onFailure=${setFailure} />`}
    </li>`)}
  </ul></section>`;
}

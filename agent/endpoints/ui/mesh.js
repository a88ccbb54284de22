/** The Mesh page: intentions, the traffic of this agent's proxies, and config entries with warnings. */
import { useFailure } from './actions.js';
import { useClient } from './client.js';
import { html } from './html.js';
import { useEvery, useLive, useOverview, useReplicationScope } from './live.js';
import { contains, Instead, Refused, Search, Sure, Work } from './parts.js';
import { useAllowed } from './rights.js';

const PATH = '/v1/connect/intentions';
const ALL = '*';

/** "web of peer east", "every service" */
const inWords = (name, namespace, peer) =>
  `${name === ALL ? 'every service' : name}${namespace === 'default' ? '' : ` in ${namespace}`}${peer ? ` of peer ${peer}` : ''}`;

/** Writes the rule for these two services, or removes it. */
const change = (client, method, source, destination, body) => {
  const names = new URLSearchParams({ source, destination });
  return client.ask(`${PATH}/exact?${names}`, { method, body });
};

export function Mesh({ route }) {
  const answer = useLive(PATH);
  const [failure, setFailure] = useFailure('an intention');
  const [mayWrite] = useAllowed(['intention', 'write', ALL]);
  const scope = useReplicationScope();
  const all = answer.data;
  const shown = all?.filter(one => contains([one.SourceName, one.DestinationName, one.Description], route.query.get('find') ?? ''));
  return html`
    <div class="headline">
      <h1>Intentions</h1>
      <p>${all?.length === 0 ? 'No intentions yet. The default policy applies to all connections.' : 'Intentions allow or deny connections between services. The most specific one applies.'}</p>
      ${mayWrite && html`<p>An intention that you change here changes in ${scope}.</p>`}
    </div>
    ${mayWrite && html`<${Add} onFailure=${setFailure} />`}
    <${Refused} what="Request failed" failure=${failure} />
    ${all?.length > 0 && html`<div class="tools"><${Search} route=${route} what="Find a service" /></div>`}
    <${Instead} answer=${answer} />
    <ul class="rows">${shown?.map(one => html`<${Rule} key=${JSON.stringify([one.SourcePeer, one.SourceNS, one.SourceName, one.DestinationNS, one.DestinationName])} ...${{ one, scope, mayWrite, onFailure: setFailure }} />`)}</ul>
    ${!route.query.get('dc') && html`<${Traffic} />`}
    <${Warnings} />`;
}

const rounded = (number = 0) => number.toLocaleString('en', { maximumSignificantDigits: 3 });

/** One row for each upstream of this agent's proxies and gateways. */
function Traffic() {
  const upstreams = new Map();
  for (const { Name, Labels, Value } of useEvery('/v1/agent/metrics').data?.Gauges ?? []) {
    const figure = Name.split('.mesh.upstream.')[1];
    const name = figure && `${Labels.service} → ${Labels.upstream}`;
    if (name) upstreams.set(name, { ...upstreams.get(name), [figure]: Value });
  }
  return upstreams.size > 0 && html`<section aria-label="Traffic">
    <h2>Traffic from this agent in the last minute</h2>
    <ul class="rows">${[...upstreams].map(([name, { request_rate: rate, error_rate: errors, latency_p50, latency_p99 }]) => html`<li key=${name} class="row figures">
      <b>${name}</b>
      <span class="said">${rate > 0 && `latency ${rounded(latency_p50)} ms median, ${rounded(latency_p99)} ms p99`}</span>
      <span class="amount">${rounded(rate)} requests/s</span>
      <span class="amount">${rate > 0 && `${rounded((100 * errors) / rate)}% errors`}</span>
    </li>`)}</ul>
  </section>`;
}

function Warnings() {
  const entries = useEvery('/v1/internal/ui/config-warnings', 15_000).data ?? [];
  return entries.length > 0 && html`<section aria-label="Config entry warnings">
    <h2>Config entries that do not behave as written</h2>
    ${entries.map(({ Kind, Name, Warnings: all }) => all.map(warning => html`<p class="note warning"><b>${Kind}/${Name}</b>: ${warning}</p>`))}
  </section>`;
}

function Rule({ one, scope, mayWrite, onFailure }) {
  const client = useClient();
  const { SourceName, SourceNS, SourcePeer, DestinationName, DestinationNS, Action } = one;
  const other = Action === 'allow' ? 'deny' : 'allow';
  const names = [`${SourceNS}/${SourceName}`, `${DestinationNS}/${DestinationName}`];
  // The API for single rules knows no peers: those are written as entries.
  const mayChange = mayWrite && !SourcePeer && Action;
  return html`<li class="row figures">
    <b>${inWords(SourceName, SourceNS, SourcePeer)} → ${inWords(DestinationName, DestinationNS)}</b>
    <span class="tags">${one.Description}</span>
    <span class="amount">${{ allow: 'allowed', deny: 'denied' }[Action] ?? 'checked per request'}</span>
    ${mayChange && html`<span class="actions">
      <${Work} label=${other === 'allow' ? 'Allow' : 'Deny'} busy="Changing" done=${() => change(client, 'PUT', ...names, { Action: other, Description: one.Description, Meta: one.Meta })} onFailure=${onFailure} />
      <${Sure} label="Remove" question=${`Remove this intention from ${scope}?`} busy="Removing" done=${() => change(client, 'DELETE', ...names)} onFailure=${onFailure} />
    </span>`}
  </li>`;
}

function Add({ onFailure }) {
  const client = useClient();
  const services = useOverview().data?.Services ?? [];
  const add = async event => {
    event.preventDefault();
    const { source, destination, action } = event.target.elements;
    onFailure();
    try {
      await change(client, 'PUT', source.value.trim(), destination.value.trim(), { Action: action.value });
      event.target.reset();
    } catch (error) {
      onFailure(error);
    }
  };
  const names = { required: true, list: 'services', autocomplete: 'off', autocapitalize: 'off', spellcheck: false };
  return html`<form class="tools" onSubmit=${add}>
    <label class="long"><span class="unseen">Source service</span><input name="source" placeholder="Source service, or *" ...${names} /></label>
    <select name="action" aria-label="Action" class="short"><option value="allow">may connect to</option><option value="deny">may not connect to</option></select>
    <label class="long"><span class="unseen">Destination service</span><input name="destination" placeholder="Destination service, or *" ...${names} /></label>
    <datalist id="services">${services.map(({ Name }) => html`<option value=${Name} />`)}</datalist>
    <button class="main">Add</button>
  </form>`;
}

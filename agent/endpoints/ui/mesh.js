/** The Mesh page: intentions. */
import { ask, there } from './api.js';
import { html, useState } from './html.js';
import { useLive, useOverview } from './live.js';
import { contains, Instead, Refused, Search, Sure, Work } from './parts.js';
import { useAllowed } from './rights.js';

const PATH = '/v1/connect/intentions';
const ALL = '*';

/** "web of peer east", "every service" */
const inWords = (name, namespace, peer) =>
  `${name === ALL ? 'every service' : name}${namespace === 'default' ? '' : ` in ${namespace}`}${peer ? ` of peer ${peer}` : ''}`;

/** Writes the rule for these two services, or removes it. */
const change = (method, source, destination, body) => {
  const names = new URLSearchParams({ source, destination });
  return ask(there(`${PATH}/exact?${names}`), { method, body });
};

export function Mesh({ route }) {
  const answer = useLive(PATH);
  const [failure, setFailure] = useState();
  const [mayWrite] = useAllowed(['intention', 'write', ALL]);
  const all = answer.data;
  const shown = all?.filter(one => contains([one.SourceName, one.DestinationName, one.Description], route.query.get('find') ?? ''));
  return html`
    <div class="headline">
      <h1>Intentions</h1>
      <p>${all?.length === 0 ? 'No intentions yet. The default policy applies to all connections.' : 'Intentions allow or deny connections between services. The most specific one applies.'}</p>
    </div>
    ${mayWrite && html`<${Add} onFailure=${setFailure} />`}
    <${Refused} what="Request failed" failure=${failure} />
    ${all?.length > 0 && html`<div class="tools"><${Search} route=${route} what="Find a service" /></div>`}
    <${Instead} answer=${answer} />
    <ul class="rows">${shown?.map(one => html`<${Rule} key=${one.ID} ...${{ one, mayWrite, onFailure: setFailure }} />`)}</ul>`;
}

function Rule({ one, mayWrite, onFailure }) {
  const { SourceName, SourceNS, SourcePeer, DestinationName, DestinationNS, Action } = one;
  const other = Action === 'allow' ? 'deny' : 'allow';
  const names = [`${SourceNS}/${SourceName}`, `${DestinationNS}/${DestinationName}`];
  // The API for single rules knows no peers: those are written as entries.
  const mayChange = mayWrite && !SourcePeer && Action;
  return html`<li class="row figures">
    <b>${inWords(SourceName, SourceNS, SourcePeer)} → ${inWords(DestinationName, DestinationNS)}</b>
    <span class="tags">${one.Description}</span>
    <span class="amount">${{ allow: 'allowed', deny: 'denied' }[Action] ?? 'denied (HTTP permissions are not supported)'}</span>
    ${mayChange && html`<span class="actions">
      <${Work} label=${other === 'allow' ? 'Allow' : 'Deny'} busy="Changing" done=${() => change('PUT', ...names, { Action: other, Description: one.Description, Meta: one.Meta })} onFailure=${onFailure} />
      <${Sure} label="Remove" question="Remove this intention?" busy="Removing" done=${() => change('DELETE', ...names)} onFailure=${onFailure} />
    </span>`}
  </li>`;
}

function Add({ onFailure }) {
  const services = useOverview().data?.Services ?? [];
  const add = async event => {
    event.preventDefault();
    const { source, destination, action } = event.target.elements;
    onFailure();
    try {
      await change('PUT', source.value.trim(), destination.value.trim(), { Action: action.value });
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

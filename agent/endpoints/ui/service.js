/** The page of one service: its instances and their checks. */
import { useFailure } from './actions.js';
import { local, useClient } from './client.js';
import { html, useState } from './html.js';
import { useAnswer, useLive } from './live.js';
import { mayHaveValues, Measurements } from './measurements.js';
import { byCondition, Columns, Copy, Icon, Instead, many, Refused, State, Strip, Sure, Tags, useNow, useOrder, WORDS } from './parts.js';
import { useAllowed } from './rights.js';
import { linkTo, linkToNode } from './route.js';
import { duration, spanOf } from './time.js';

export function Service({ route }) {
  const { name } = route;
  const answer = useLive(`/v1/internal/ui/service/${encodeURIComponent(name)}?stale`);
  const service = answer.data;
  return html`
    <a class="back" href=${linkTo('services')}><${Icon} of="back" />Services</a>
    ${!service && html`<${Instead} answer=${answer} />`}
    ${service?.Instances.length === 0 && html`<div class="empty">
      <h1>${name}</h1>
      <p>${answer.partial ? 'You do not have permission to read this service.' : 'This service has no registered instances. The page updates automatically.'}</p>
    </div>`}
    ${service?.Instances.length > 0 && html`<${Known} name=${name} service=${service} />`}
  `;
}

const keyOfInstance = one => `${one.Node}/${one.ID}`;

function Known({ name, service }) {
  const { Instances: instances, Given: given, Condition: condition, Since: since } = service;
  const at = useNow();
  const { remote } = useClient();
  const agent = useAnswer('/v1/agent/self', 0, { client: local }).data;
  const [mayWrite] = useAllowed(['service', 'write', name]);
  const span = spanOf(since, at);
  const all = many(instances.length, 'instance');
  const ordered = useOrder(instances, keyOfInstance, byCondition);
  const domain = (agent?.DebugConfig.DNSDomain ?? 'consul.').replace(/\.$/, '');
  return html`
    <div class="headline">
      <h1><${State} of=${condition} />${name}</h1>
      <p>
        Discovery returns ${given === instances.length ? all : html`<b>${given || 'none'} of ${all}</b>`} for <${Copy} text=${`${name}.service.${remote && `${remote}.`}${domain}`} />
      </p>
    </div>
    <${Columns} names=${['Instance', '']} span=${span} shown=${true} />
    ${ordered.map(one => html`<${Instance} key=${keyOfInstance(one)} ...${{ one, at, span, mayWrite }} isOwn=${!remote && one.Node === agent?.Config.NodeName} />`)}`;
}

export function endpointOf(address, port) {
  const host = address.includes(':') ? `[${address}]` : address;
  return port ? `${host}:${port}` : host;
}

/** Open where something is wrong; one line where nothing is. */
function Instance({ one, at, span, mayWrite, isOwn }) {
  const loud = one.Checks.filter(check => check.Condition !== 'passing');
  const quiet = one.Checks.filter(check => check.Condition === 'passing');
  const [open, setOpen] = useState(false);
  const meta = Object.entries(one.Meta);
  const showCheck = check => html`<${Check} key=${check.ID} check=${check} at=${at} node=${one.Node} />`;
  return html`<article class=${`instance ${one.Condition}`}>
    <header>
      <${State} of=${one.Condition} />
      <h2><a href=${linkToNode(one.Node)}>${one.Node}</a></h2>
      <${Copy} text=${endpointOf(one.Address, one.Port)} />
      <${Strip} story=${one.Story} span=${span} label=${`Health history of ${one.Node}`} />
      <button type="button" class="bare more" aria-expanded=${open} onClick=${() => setOpen(!open)}>
        ${many(quiet.length, 'check')} passing<${Icon} of="back" />
      </button>
      <${Identity} id=${one.ID} tags=${one.Tags} />
    </header>
    ${loud.map(showCheck)}
    ${open && quiet.map(showCheck)}
    ${open && meta.length > 0 && html`<dl>${meta.map(([key, value]) => html`<div><dt>${key}</dt><dd>${value}</dd></div>`)}</dl>`}
    ${open && mayWrite && html`<${Actions} one=${one} isOwn=${isOwn} />`}
  </article>`;
}

export const Identity = ({ id, tags }) =>
  html`<div class="identity"><span>ID <code>${id}</code></span><${Tags} of=${tags} /></div>`;

export function Check({ check: { ID, Name, Type, Condition, Since, Output, Notes, IsOfNode }, at, node }) {
  return html`<div class=${`check ${Condition}`}>
    <h3><${State} of=${Condition} />${Name}${IsOfNode && html` <small>node check</small>`}</h3>
    ${Since > 0 && html`<time>${WORDS[Condition]} for ${duration(at - Since)}</time>`}
    ${Output.trim() && html`<pre>${Output.trim()}</pre>`}
    ${Notes && html`<p>${Notes}</p>`}
    ${mayHaveValues(Type, Output) && html`<${Measurements} check=${ID} node=${node} />`}
  </div>`;
}

const quote = text => `'${text.replaceAll("'", "'\\''")}'`;

/** An agent answers for its own services: for those of others there is the command to run there. */
function Actions({ one, isOwn }) {
  const client = useClient();
  const [failure, setFailure] = useFailure(`service ${one.ID}`);
  const rests = one.Condition === 'maintenance';
  // The catalog's writes take their datacenter from the body, and ignore `dc`.
  if (one.IsAway) return html`<footer class="actions">
    <span>${one.Node} is unreachable. If it returns, it registers its services again.</span>
    <${Refused} what="Not removed" failure=${failure} />
    <${Sure} label="Remove" question=${`Remove this instance from ${client.datacenter}?`} busy="Removing" onFailure=${setFailure}
      done=${() => client.ask('/v1/catalog/deregister', { method: 'PUT', body: { Datacenter: client.datacenter, Node: one.Node, ServiceID: one.ID } })} />
  </footer>`;
  if (!isOwn) return html`<footer class="actions"><span>
    To ${rests ? 'end' : 'begin'} maintenance, run on ${one.Node} in ${client.datacenter}:
    <${Copy} text=${`lictor maint ${rests ? '-disable' : '-enable'} -service=${quote(one.ID)}`} />
    To deregister the instance: <${Copy} text=${`lictor services deregister -id=${quote(one.ID)}`} />
  </span></footer>`;
  const maintain = async event => {
    event.preventDefault();
    const query = { enable: !rests, reason: event.target.elements.reason?.value ?? '' };
    await client.ask(`/v1/agent/service/maintenance/${encodeURIComponent(one.ID)}`, { method: 'PUT', query }).then(() => setFailure(), setFailure);
  };
  return html`<form class="actions" onSubmit=${maintain}>
    <${Refused} what="Not changed" failure=${failure} />
    ${!rests && html`<label>Reason for maintenance in ${client.datacenter} (shown in the health check)<input name="reason" autocomplete="off" /></label>`}
    <button>${rests ? 'End maintenance' : 'Begin maintenance'}</button>
  </form>`;
}

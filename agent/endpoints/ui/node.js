// @ts-check
/** The page of one node: its checks, services, sessions and metadata. */
import { html } from './html.js';
import { useEvery, useLive } from './live.js';
import { byCondition, Copy, Icon, Instead, State, useOrder, worst } from './parts.js';
import { useAllowed } from './rights.js';
import { linkTo } from './route.js';
import { Check, endpointOf, Identity } from './service.js';
import { Invalidate } from './session.js';

/** @typedef {{ CheckID: string, ServiceID: string, Status: string }} HealthCheck */
/** @typedef {{ ID: string, Service: string, Address: string, Port: number, Tags: string[] | null }} Instance */
/** @typedef {import('./session.js').Session} Session */
/**
 * @typedef {{ ID: string, Node: string, Address: string, Services: Instance[], Checks: HealthCheck[],
 *   Meta: Record<string, string> | null, TaggedAddresses: Record<string, string> | null }} CatalogNode
 */

/** @type {Record<string, string>} */
const CONDITION_BY_STATUS = { passing: 'passing', warning: 'warning', critical: 'failing' };
const MAINTENANCE_ID = /^(_node_maintenance$|_service_maintenance:)/;

/** @param {HealthCheck} check */
const conditionOfCheck = ({ CheckID: id, Status: status }) =>
  MAINTENANCE_ID.test(id) ? 'maintenance' : CONDITION_BY_STATUS[status] ?? 'unknown';

/**
 * Maintenance mode overrides the other checks, as it does in the agent's overview.
 * @param {HealthCheck[]} checks
 */
function conditionOf(checks) {
  const conditions = checks.map(conditionOfCheck);
  return conditions.includes('maintenance') ? 'maintenance' : worst(conditions);
}

/** @param {{ route: import('./fleet-status.js').Route }} props */
export function NodePage({ route: { name } }) {
  const answer = useLive(`/v1/internal/ui/node/${encodeURIComponent(name)}?stale`);
  // The agent responds to a denied read as if the node did not exist.
  const [mayRead] = useAllowed(['node', 'read', name]);
  return html`
    <a class="back" href=${linkTo('nodes')}><${Icon} of="back" />Nodes</a>
    <${Instead} answer=${answer}><div class="empty">
      <h1>${name}</h1>
      <p>${explainAbsence(mayRead, 'This node is not in the catalog.', 'this node')}</p>
    </div><//>
    ${answer.data && html`<${Known} node=${answer.data} isPartial=${answer.partial} />`}`;
}

/**
 * @param {boolean | undefined} mayRead Undefined while the permission is unknown.
 * @param {string} absent
 * @param {string} subject
 */
function explainAbsence(mayRead, absent, subject) {
  if (mayRead === undefined) return `ACLs may hide ${subject}.`;
  return mayRead ? absent : `You do not have permission to read ${subject}.`;
}

/** @param {{ node: CatalogNode, isPartial: boolean }} props */
function Known({ node, isPartial }) {
  const checksOf = (/** @type {string} */ id) => node.Checks.filter(check => check.ServiceID === id);
  const own = checksOf('');
  const instances = node.Services.map(one => ({ ...one, Condition: conditionOf([...own, ...checksOf(one.ID)]) }));
  const ordered = useOrder(instances, (/** @type {Instance} */ one) => one.ID, byCondition);
  const condition = worst([conditionOf(own), ...instances.map(one => one.Condition)]);
  const showCheck = (/** @type {HealthCheck} */ check) => html`<${Check} key=${check.CheckID} node=${node.Node}
    check=${{ ...check, ID: check.CheckID, Condition: conditionOfCheck(check) }} />`;
  return html`
    <div class="headline">
      <h1><${State} of=${isPartial && condition === 'passing' ? 'unknown' : condition} />${node.Node}</h1>
      <p><${Copy} text=${node.Address} /></p>
    </div>
    <section aria-label="Node checks">
      <h2>Node checks</h2>
      ${own.length > 0 ? html`<div class="instance">${own.map(showCheck)}</div>` : remark('No node checks.')}
    </section>
    <section aria-label="Services">
      <h2>Services</h2>
      ${ordered.map(one => html`<article key=${one.ID} class="instance ${one.Condition}">
        <header>
          <${State} of=${one.Condition} />
          <h3><a href=${linkTo('services', one.Service)}>${one.Service}</a></h3>
          <${Copy} text=${endpointOf(one.Address || node.Address, one.Port)} />
          <${Identity} id=${one.ID} tags=${one.Tags ?? []} />
        </header>
        ${checksOf(one.ID).map(showCheck)}
      </article>`)}
      ${isPartial ? remark('Some services are hidden by ACLs.') : ordered.length === 0 && remark('No services.')}
    </section>
    <${Sessions} node=${node.Node} />
    <${Facts} title="Metadata" facts=${node.Meta} />
    <${Facts} title="Tagged addresses" facts=${node.TaggedAddresses} />`;
}

/** @param {string} text */
const remark = text => html`<p class="soft">${text}</p>`;

/**
 * Polls, because the page already has two blocking queries.
 * @param {{ node: string }} props
 */
function Sessions({ node }) {
  /** @type {{ data?: Session[] }} */
  const answer = useEvery(`/v1/session/node/${encodeURIComponent(node)}?stale`);
  const [mayRead, mayWrite] = useAllowed(['session', 'read', node], ['session', 'write', node]);
  return html`<section aria-label="Sessions">
    <h2>Sessions</h2>
    <${Instead} answer=${answer} />
    ${answer.data?.length === 0 && remark(explainAbsence(mayRead, 'No sessions.', "this node's sessions"))}
    <ul class="rows">${answer.data?.map(one => html`<li key=${one.ID} class="row session">
      <b>${one.Name || '(unnamed)'}</b>
      <span class="said">TTL: ${one.TTL || 'none'}, behavior: ${one.Behavior}</span>
      <${Copy} text=${one.ID} />
      ${mayWrite && html`<div class="actions"><${Invalidate} session=${one} label="Invalidate" /></div>`}
    </li>`)}</ul>
  </section>`;
}

/** @param {{ title: string, facts: Record<string, string> | null }} props */
function Facts({ title, facts }) {
  const entries = Object.entries(facts ?? {});
  return html`<section aria-label=${title}>
    <h2>${title}</h2>
    ${entries.length === 0 ? remark('None.') : html`<dl class="facts metadata panel">
      ${entries.map(([name, value]) => html`<div><dt>${name}</dt><dd>${value || html`<i>empty</i>`}</dd></div>`)}
    </dl>`}
  </section>`;
}

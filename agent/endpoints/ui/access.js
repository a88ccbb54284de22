/** The Access page: ACL tokens, policies and roles. */
import { Edit, Form } from './access-form.js';
import { useFailure } from './actions.js';
import { useClient } from './client.js';
import { html, useState } from './html.js';
import { useAnswer, useReplicationScope } from './live.js';
import { contains, Copy, Icon, Instead, Refused, Search, Sure, Tags } from './parts.js';
import { useAllowed } from './rights.js';
import { linkTo, whileOnThisView } from './route.js';

const KINDS = {
  tokens: { title: 'Tokens', one: 'token', path: '/v1/acl/token', id: 'AccessorID', nameOf: token => token.Description || token.AccessorID },
  policies: { title: 'Policies', one: 'policy', path: '/v1/acl/policy', id: 'ID', nameOf: policy => policy.Name },
  roles: { title: 'Roles', one: 'role', path: '/v1/acl/role', id: 'ID', nameOf: role => role.Name },
};

const within = datacenters => (datacenters?.length ? ` in ${datacenters.join(', ')}` : '');

/** The service and node identities and the templated policies of a token or role, in words. */
const identitiesOf = ({ ServiceIdentities, NodeIdentities, TemplatedPolicies }) => [
  ...(ServiceIdentities ?? []).map(one => `service ${one.ServiceName}${within(one.Datacenters)}`),
  ...(NodeIdentities ?? []).map(one => `node ${one.NodeName} in ${one.Datacenter}`),
  ...(TemplatedPolicies ?? []).map(one => `${one.TemplateName} ${one.TemplateVariables?.Name ?? ''}`.trim() + within(one.Datacenters)),
];

/** `#/access/policies/ID`, or `new` instead of the id. */
export function Access({ route }) {
  const [named, id] = route.name.split('/');
  const kind = KINDS[named] ? named : 'tokens';
  const of = KINDS[kind];
  if (id === 'new') return html`<${Back} kind=${kind} of=${of} /><${Form} key=${kind} kind=${kind} of=${of} record=${{}} />`;
  return id ? html`<${One} key=${route.name} kind=${kind} of=${of} id=${id} />` : html`<${All} kind=${kind} of=${of} route=${route} />`;
}

function All({ kind, of, route }) {
  const answer = useAnswer(`/v1/acl/${kind}`);
  const [mayWrite] = useAllowed(['acl', 'write']);
  const shown = answer.data?.filter(one => contains([of.nameOf(one), one[of.id], one.Description, ...identitiesOf(one)], route.query.get('find') ?? ''));
  return html`
    <div class="headline"><h1>Access</h1><p>ACL policies grant permissions. Tokens get policies directly or through roles.</p></div>
    <div class="tools">
      <${Search} route=${route} what=${`Find a ${of.one}`} />
      <nav class="choice" aria-label="Show">
        ${Object.entries(KINDS).map(([name, { title }]) => html`<a class="button" aria-current=${name === kind ? 'page' : undefined} href=${linkTo('access', name)}>${title}</a>`)}
      </nav>
      ${mayWrite && html`<a class="button" href=${linkTo('access', `${kind}/new`)}>New ${of.one}</a>`}
    </div>
    <${Instead} answer=${answer} />
    <ul class="rows">${shown?.map(one => html`<li key=${one[of.id]}><a class="row" href=${linkTo('access', `${kind}/${one[of.id]}`)}>
      <b>${of.nameOf(one)}</b>
      <span class="tags">${[...(one.Policies ?? []), ...(one.Roles ?? [])].map(({ Name }) => html`<i>${Name}</i>`)}${identitiesOf(one).map(words => html`<i>${words}</i>`)}${kind !== 'tokens' && one.Description}</span>
      ${one.ExpirationTime && html`<span class="amount">expires ${new Date(one.ExpirationTime).toLocaleString()}</span>`}
    </a></li>`)}</ul>`;
}

const Back = ({ kind, of }) => html`<a class="back" href=${linkTo('access', kind)}><${Icon} of="back" />${of.title}</a>`;

function One({ kind, of, id }) {
  const client = useClient();
  const [saved, setSaved] = useState();
  const scope = useReplicationScope();
  const answer = useAnswer(`${of.path}/${id}`);
  const [edited, setEdited] = useState(false);
  const [failure, setFailure] = useFailure(`a ${of.one}`);
  const [mayWrite] = useAllowed(['acl', 'write']);
  const record = saved ?? answer.data;
  if (!record) return html`<${Back} kind=${kind} of=${of} /><${Instead} answer=${answer} />`;
  if (edited) return html`<${Back} kind=${kind} of=${of} /><${Edit} ...${{ kind, of, id }} onDone=${(result = saved) => (setEdited(false), setSaved(result))} />`;
  const remove = async () => {
    const ifStillHere = whileOnThisView();
    await client.ask(`${of.path}/${id}`, { method: 'DELETE' });
    ifStillHere(() => (location.hash = linkTo('access', kind)));
  };
  return html`<section class="value">
    <${Back} kind=${kind} of=${of} />
    <header>
      <h1>${of.nameOf(record)}</h1><${Copy} text=${id} label="Copy ID" />
      ${mayWrite && html`<span class="actions">
        <${Sure} label="Delete" question=${`Delete this ${of.one} from ${record.Local ? client.datacenter : scope}?`} busy="Deleting" done=${remove} onFailure=${setFailure} />
        <button type="button" class="main" onClick=${() => setEdited(true)}>Edit</button>
      </span>`}
    </header>
    <${Refused} what="Not deleted" failure=${failure} />
    ${kind !== 'tokens' && record.Description && html`<p>${record.Description}</p>`}
    ${kind === 'tokens' && html`<${Rights} accessor=${id} />`}
    ${record.Rules && html`<pre tabindex="0">${record.Rules}</pre>`}
    ${['Roles', 'Policies'].map(member => record[member]?.length > 0 && html`<h2>${member}</h2>
      <p class="tags">${record[member].map(({ ID, Name }) => html`<a href=${linkTo('access', `${member.toLowerCase()}/${ID}`)}><i>${Name}</i></a>`)}</p>`)}
    ${identitiesOf(record).length > 0 && html`<h2>Identities</h2><${Tags} of=${identitiesOf(record)} />`}
    ${record.ExpirationTime && html`<p class="soft">Expires on ${new Date(record.ExpirationTime).toLocaleString()}.</p>`}
  </section>`;
}

const MAY = { read: 'Read', list: 'Read and list', write: 'Read and write', deny: 'No access to' };
const WHOLE = { acl: 'tokens, policies and roles', keyring: 'gossip keys', operator: 'cluster settings', mesh: 'mesh settings', peering: 'peerings' };
const THINGS = { agent: ['agent', 'agents'], event: ['event', 'events'], intention: ['intentions of service', 'intentions of services'], key: ['key', 'keys'], node: ['node', 'nodes'], query: ['query', 'queries'], service: ['service', 'services'], session: ['sessions of node', 'sessions of nodes'] };

/** One rule in words: "Read and write keys with the prefix app/". */
function inWords({ Resource, Name, IsPrefix, Access: access }) {
  const [one, several] = THINGS[Resource] ?? [];
  if (!one) return [MAY[access], ` ${WHOLE[Resource]}`];
  if (!IsPrefix) return [MAY[access], ` the ${one} `, html`<code>${Name}</code>`];
  return Name ? [MAY[access], ` ${several} with the prefix `, html`<code>${Name}</code>`] : [MAY[access], ` all ${several}`];
}

function Rights({ accessor }) {
  const rules = useAnswer(`/v1/internal/ui/rights/${accessor}`).data;
  if (!rules) return null;
  return html`<h2>Permissions</h2>
    <ul class="words">${rules.map(rule => html`<li class=${rule.Access}>${inWords(rule)}</li>`)}</ul>
    ${rules.length === 0 && html`<p class="soft">This token has no rules, so the default policy applies.</p>`}`;
}

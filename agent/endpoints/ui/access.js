/** The Access page: ACL tokens, policies and roles. */
import { ask, there } from './api.js';
import { html, useState } from './html.js';
import { useAnswer } from './live.js';
import { contains, Copy, Icon, Instead, Refused, Search, Sure } from './parts.js';
import { useAllowed } from './rights.js';
import { linkTo } from './route.js';

const KINDS = {
  tokens: { title: 'Tokens', one: 'token', path: '/v1/acl/token', id: 'AccessorID', nameOf: token => token.Description || token.AccessorID },
  policies: { title: 'Policies', one: 'policy', path: '/v1/acl/policy', id: 'ID', nameOf: policy => policy.Name },
  roles: { title: 'Roles', one: 'role', path: '/v1/acl/role', id: 'ID', nameOf: role => role.Name },
};

/** `#/access/policies/ID`, or `new` instead of the id. */
export function Access({ route }) {
  const [named, id] = route.name.split('/');
  const kind = KINDS[named] ? named : 'tokens';
  const of = KINDS[kind];
  if (id === 'new') return html`<${Form} key="new" kind=${kind} of=${of} record=${{}} />`;
  return id ? html`<${One} key=${id} kind=${kind} of=${of} id=${id} />` : html`<${All} kind=${kind} of=${of} route=${route} />`;
}

function All({ kind, of, route }) {
  const answer = useAnswer(`/v1/acl/${kind}`);
  const [mayWrite] = useAllowed(['acl', 'write']);
  const shown = answer.data?.filter(one => contains([of.nameOf(one), one[of.id], one.Description], route.query.get('find') ?? ''));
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
      <span class="tags">${[...(one.Policies ?? []), ...(one.Roles ?? [])].map(({ Name }) => html`<i>${Name}</i>`)}${kind !== 'tokens' && one.Description}</span>
      ${one.ExpirationTime && html`<span class="amount">expires ${new Date(one.ExpirationTime).toLocaleString()}</span>`}
    </a></li>`)}</ul>`;
}

const Back = ({ kind, of }) => html`<a class="back" href=${linkTo('access', kind)}><${Icon} of="back" />${of.title}</a>`;

function One({ kind, of, id }) {
  const [version, again] = useState(0);
  const answer = useAnswer(`${of.path}/${id}`, version);
  const [edited, setEdited] = useState(false);
  const [failure, setFailure] = useState();
  const [mayWrite] = useAllowed(['acl', 'write']);
  const record = answer.data;
  if (!record) return html`<${Back} kind=${kind} of=${of} /><${Instead} answer=${answer} />`;
  if (edited) return html`<${Form} kind=${kind} of=${of} record=${record} onDone=${() => (setEdited(false), again(version + 1))} />`;
  const remove = async () => {
    await ask(there(`${of.path}/${id}`), { method: 'DELETE' });
    location.hash = linkTo('access', kind);
  };
  return html`<section class="value">
    <${Back} kind=${kind} of=${of} />
    <header>
      <h1>${of.nameOf(record)}</h1><${Copy} text=${id} label="Copy ID" />
      ${mayWrite && html`<span class="actions">
        <${Sure} label="Delete" question=${`Delete this ${of.one}?`} busy="Deleting" done=${remove} onFailure=${setFailure} />
        <button type="button" class="main" onClick=${() => setEdited(true)}>Edit</button>
      </span>`}
    </header>
    <${Refused} what="Not deleted" failure=${failure} />
    ${kind !== 'tokens' && record.Description && html`<p>${record.Description}</p>`}
    ${kind === 'tokens' && html`<${Rights} accessor=${id} version=${version} />`}
    ${record.Rules && html`<pre tabindex="0">${record.Rules}</pre>`}
    ${['Roles', 'Policies'].map(member => record[member]?.length > 0 && html`<h2>${member}</h2>
      <p class="tags">${record[member].map(({ ID, Name }) => html`<a href=${linkTo('access', `${member.toLowerCase()}/${ID}`)}><i>${Name}</i></a>`)}</p>`)}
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

function Rights({ accessor, version }) {
  const rules = useAnswer(`/v1/internal/ui/rights/${accessor}`, version).data;
  if (!rules) return null;
  return html`<h2>Permissions</h2>
    <ul class="words">${rules.map(rule => html`<li class=${rule.Access}>${inWords(rule)}</li>`)}</ul>
    ${rules.length === 0 && html`<p class="soft">This token has no rules, so the default policy applies.</p>`}`;
}

const EXAMPLE = 'key_prefix "app/" {\n  policy = "write"\n}\nservice "web" {\n  policy = "read"\n}';
const LIVES = { '': 'never', '1h': 'in 1 hour', '24h': 'in 1 day', '720h': 'in 30 days' };

function Form({ kind, of, record, onDone }) {
  const isNew = !record[of.id];
  const [secret, setSecret] = useState();
  const [failure, setFailure] = useState();
  const save = async event => {
    event.preventDefault();
    const { elements } = event.target;
    const chosen = member => [...(elements[member]?.length === undefined ? [elements[member]] : elements[member])].filter(box => box?.checked).map(box => ({ ID: box.value }));
    const { Hash, CreateIndex, ModifyIndex, CreateTime, ExpirationTime, ...kept } = record;
    const body = { ...kept, Description: elements.about.value };
    if (kind !== 'tokens') body.Name = elements.name.value;
    if (kind === 'policies') body.Rules = elements.rules.value;
    else body.Policies = chosen('policy');
    if (kind === 'tokens') body.Roles = chosen('role');
    if (elements.lives?.value) body.ExpirationTTL = elements.lives.value;
    try {
      const { data } = await ask(there(isNew ? of.path : `${of.path}/${record[of.id]}`), { method: 'PUT', body });
      if (isNew && data.SecretID) setSecret(data);
      else if (isNew) location.hash = linkTo('access', `${kind}/${data[of.id]}`);
      else onDone();
    } catch (error) {
      setFailure(error);
    }
  };
  if (secret) return html`<section class="value">
    <h1>Token created</h1>
    <p class="note">Copy the secret ID and store it safely. It is shown only once: <${Copy} text=${secret.SecretID} /></p>
    <a class="button" href=${linkTo('access', `tokens/${secret.AccessorID}`)}>Done</a>
  </section>`;
  return html`<form class="value" onSubmit=${save}>
    <${Back} kind=${kind} of=${of} />
    <header><h1>${isNew ? `New ${of.one}` : of.nameOf(record)}</h1></header>
    ${kind !== 'tokens' && html`<label>Name<input name="name" required value=${record.Name} autocomplete="off" autocapitalize="off" spellcheck=${false} /></label>`}
    <label>Description<input name="about" value=${record.Description} autocomplete="off" /></label>
    ${kind === 'policies'
      ? html`<label>Rules<textarea name="rules" rows="12" spellcheck=${false} autocapitalize="off" placeholder=${EXAMPLE}>${record.Rules}</textarea></label>`
      : html`<${Boxes} title="Policies" name="policy" path="/v1/acl/policies" chosen=${record.Policies} />`}
    ${kind === 'tokens' && html`<${Boxes} title="Roles" name="role" path="/v1/acl/roles" chosen=${record.Roles} />`}
    ${kind === 'tokens' && isNew && html`<label>Expires<select name="lives">${Object.entries(LIVES).map(([value, text]) => html`<option value=${value}>${text}</option>`)}</select></label>`}
    <${Refused} what="Not saved" failure=${failure} />
    <footer class="actions">
      ${isNew ? html`<a class="button" href=${linkTo('access', kind)}>Cancel</a>` : html`<button type="button" onClick=${onDone}>Cancel</button>`}
      <button class="main">${isNew ? 'Create' : 'Save'}</button>
    </footer>
  </form>`;
}

function Boxes({ title, name, path, chosen }) {
  const all = useAnswer(path).data;
  const isChosen = ({ ID }) => chosen?.some(one => one.ID === ID);
  return all?.length > 0 && html`<fieldset><legend>${title}</legend>
    ${all.map(one => html`<label><input type="checkbox" name=${name} value=${one.ID} defaultChecked=${isChosen(one)} />${one.Name} <small>${one.Description}</small></label>`)}
  </fieldset>`;
}

// @ts-check
/** Creates or edits a token, policy or role. The form works on its own copy of a freshly loaded record. */
import { useFailure } from './actions.js';
import { useClient } from './client.js';
import { mayDiscardDraft, releaseDraft, useDraft } from './draft.js';
import { html, useState } from './html.js';
import { useAnswer } from './live.js';
import { Copy, Instead, Refused } from './parts.js';
import { linkTo, whileOnThisView } from './route.js';

/** @typedef {Record<string, any>} Fields */
/** @typedef {{ one: string, path: string, id: string, nameOf: (record: Fields) => string }} Kind */
/** @typedef {{ kind: string, of: Kind, onDone: (saved?: Fields) => void }} FormProps */
/** @typedef {{ value?: Fields[], onChange: (value: Fields[]) => void }} ListProps */
/** @typedef {Event & { target: HTMLInputElement }} FieldEvent */

const EXAMPLE = 'key_prefix "app/" {\n  policy = "write"\n}\nservice "web" {\n  policy = "read"\n}';
/** The servers accept at most 24 hours. */
const LIFETIMES = { '': 'never', '1h': 'in 1 hour', '8h': 'in 8 hours', '24h': 'in 1 day' };
const SET_BY_SERVERS = ['Hash', 'CreateIndex', 'ModifyIndex', 'CreateTime', 'ExpirationTime', 'SourceDatacenter'];
const VERBATIM = { autocomplete: 'off', autocapitalize: 'off', spellcheck: false };

/** @param {FormProps & { id: string }} props */
export function Edit({ id, ...props }) {
  const answer = useAnswer(`${props.of.path}/${id}`);
  return answer.data ? html`<${Form} ...${props} record=${answer.data} />` : html`<${Instead} answer=${answer} />`;
}

/** @param {Fields} draft */
function bodyOf(draft) {
  const body = Object.fromEntries(Object.entries(draft).filter(([name, value]) => value !== '' && !SET_BY_SERVERS.includes(name)));
  body.ServiceIdentities &&= body.ServiceIdentities.map((/** @type {Fields} */ one) =>
    ({ ...one, Datacenters: String(one.Datacenters ?? '').match(/[^\s,]+/g) }));
  return body;
}

/** @param {FormProps & { record: Fields }} props */
export function Form({ kind, of, record, onDone }) {
  const client = useClient();
  const id = record[of.id];
  const [changes, setChanges] = useState({});
  const [isSaving, setSaving] = useState(false);
  const [token, setToken] = useState();
  const [failure, setFailure] = useFailure(`a ${of.one}`);
  useDraft(!token && (isSaving || Object.keys(changes).length > 0));
  const draft = { ...record, ...changes };
  const list = (/** @type {string} */ name) =>
    ({ value: draft[name] ?? [], onChange: (/** @type {unknown} */ value) => setChanges((/** @type {Fields} */ old) => ({ ...old, [name]: value })) });
  const text = (/** @type {string} */ name, handler = 'onInput') =>
    ({ value: draft[name] ?? '', [handler]: (/** @type {FieldEvent} */ event) => list(name).onChange(event.target.value) });

  const update = async () => {
    // The API replaces the whole record, so keep what another client has changed in the other fields.
    const { data: newest } = await client.ask(`${of.path}/${id}`);
    const conflict = Object.keys(changes).find(name => JSON.stringify(newest[name]) !== JSON.stringify(record[name]));
    if (conflict) throw new Error(`the field ${conflict} has changed since you opened this form. Cancel, and edit the ${of.one} again.`);
    onDone((await client.ask(`${of.path}/${id}`, { method: 'PUT', body: bodyOf({ ...newest, ...changes }) })).data);
  };
  const create = async () => {
    const ifStillHere = whileOnThisView();
    const { data } = await client.ask(of.path, { method: 'PUT', body: bodyOf(draft) });
    if (data.SecretID) setToken(data);
    else ifStillHere(() => (releaseDraft(), (location.hash = linkTo('access', `${kind}/${data[of.id]}`))));
  };
  const save = async (/** @type {Event} */ event) => {
    event.preventDefault();
    setSaving(true);
    setFailure();
    await (id ? update() : create()).catch(setFailure);
    setSaving(false);
  };

  if (token) return html`<section class="value">
    <h1>Token created</h1>
    <p class="note">Copy the secret ID and store it safely. It is shown only once: <${Copy} text=${token.SecretID} /></p>
    <a class="button" href=${linkTo('access', `tokens/${token.AccessorID}`)}>Done</a>
  </section>`;
  return html`<form class="value" onSubmit=${save}>
    <header><h1>${id ? of.nameOf(record) : `New ${of.one}`}</h1><span class="soft">in ${client.datacenter}</span></header>
    ${kind !== 'tokens' && html`<label>Name<input name="name" required ...${VERBATIM} ...${text('Name')} /></label>`}
    <label>Description<input name="about" autocomplete="off" ...${text('Description')} /></label>
    ${kind === 'policies' ? html`<label>Rules<textarea name="rules" rows="12" placeholder=${EXAMPLE} ...${VERBATIM} ...${text('Rules')} /></label>` : html`
      <${Links} title="Policies" name="policy" ...${list('Policies')} />
      ${kind === 'tokens' && html`<${Links} title="Roles" name="role" ...${list('Roles')} />`}
      <${Identities} noun="Service" place="Datacenters" label="Datacenters (empty for all)" initial="" ...${list('ServiceIdentities')} />
      <${Identities} noun="Node" place="Datacenter" label="Datacenter" initial=${client.datacenter} ...${list('NodeIdentities')} />`}
    ${kind === 'tokens' && !id && html`<label>Expires<select name="lives" ...${text('ExpirationTTL', 'onChange')}>
      ${Object.entries(LIFETIMES).map(([value, words]) => html`<option value=${value}>${words}</option>`)}
    </select></label>`}
    <${Refused} what="Not saved" failure=${failure} />
    <footer class="actions">
      ${id ? html`<button type="button" onClick=${() => mayDiscardDraft() && onDone()}>Cancel</button>` : html`<a class="button" href=${linkTo('access', kind)}>Cancel</a>`}
      <button class="main" disabled=${isSaving}>${isSaving ? 'Saving' : id ? 'Save' : 'Create'}</button>
    </footer>
  </form>`;
}

/** @param {ListProps & { title: string, name: string }} props */
function Links({ title, name, value = [], onChange }) {
  const answer = useAnswer(`/v1/acl/${title.toLowerCase()}`);
  const toggle = (/** @type {string} */ id) => (/** @type {FieldEvent} */ event) =>
    onChange(event.target.checked ? [...value, { ID: id }] : value.filter(one => one.ID !== id));
  return answer.data?.length !== 0 && html`<fieldset><legend>${title}</legend>
    <${Instead} answer=${answer} />
    ${answer.data?.map((/** @type {Fields} */ { ID, Name, Description }) => html`<label key=${ID}>
      <input type="checkbox" name=${name} value=${ID} checked=${value.some(one => one.ID === ID)} onChange=${toggle(ID)} />${Name} <small>${Description}</small>
    </label>`)}
  </fieldset>`;
}

/** @param {ListProps & { noun: string, place: string, label: string, initial: string }} props `place` is the field with the datacenters. */
function Identities({ noun, place, label, initial, value = [], onChange }) {
  const input = (/** @type {Fields} */ identity, /** @type {string} */ name, /** @type {boolean} */ required) => html`<input ...${VERBATIM}
    name=${name} required=${required} value=${String(identity[name] ?? '')}
    onInput=${(/** @type {FieldEvent} */ event) => onChange(value.map(one => (one === identity ? { ...one, [name]: event.target.value } : one)))} />`;
  return html`<fieldset class="identities"><legend>${noun} identities</legend>
    ${value.map(identity => html`<div>
      <label>${noun} name${input(identity, `${noun}Name`, true)}</label>
      <label>${label}${input(identity, place, initial !== '')}</label>
      <button type="button" onClick=${() => onChange(value.filter(one => one !== identity))}>Remove</button>
    </div>`)}
    <button type="button" onClick=${() => onChange([...value, { [place]: initial }])}>Add a ${noun.toLowerCase()} identity</button>
  </fieldset>`;
}

/** Views, edits, creates and deletes one key. Every write uses check-and-set. */
import { useFailure } from './actions.js';
import { Failure } from './api.js';
import { useClient } from './client.js';
import { mayDiscardDraft, releaseDraft, useDraft } from './draft.js';
import { html, useEffect, useMemo, useRef, useState } from './html.js';
import { retry, useLive } from './live.js';
import { Copy, Icon, Instead, many, Refused, Work } from './parts.js';
import { useAllowed } from './rights.js';
import { linkTo, whileOnThisView } from './route.js';
import { Lock } from './session.js';
import { bytesOf, changedLines, dumpOf, kindOf, readValue, sizeOf, writeValue } from './value.js';

const LINES_SHOWN = 40;
/** Longer values are slow to lay out, on phones above all: they begin with a part, and are edited without wrapping. */
const LONG = 100_000;

export const folderOf = key => key.slice(0, key.lastIndexOf('/') + 1);

/** With its slashes escaped as well: browsers would resolve a `..` between them. */
export const pathOf = key => `/v1/kv/${encodeURIComponent(key)}`;

/** Writes a key if it is still what `ModifyIndex` says; zero means that there must be none. */
export async function write(client, name, value, { ModifyIndex = 0, Flags = 0 } = {}) {
  const { data } = await client.ask(pathOf(name), { method: 'PUT', query: { cas: ModifyIndex, flags: Flags }, body: new Blob([value]) });
  if (!data) throw new Failure('changed', ModifyIndex ? 'another client modified the key' : 'a key with this name already exists');
}

/** Deletes a key if it is still what `ModifyIndex` says. */
export async function remove(client, { Key: name, ModifyIndex }) {
  const { data } = await client.ask(pathOf(name), { method: 'DELETE', query: { cas: ModifyIndex } });
  if (!data) throw new Failure('changed', 'another client modified the key');
}

/** Brings a deleted key back, unless there is one of its name again. */
export async function restore(client, { Key: name, Value, Flags }) {
  const ifStillHere = whileOnThisView();
  await write(client, name, bytesOf(Value), { Flags });
  ifStillHere(() => (location.hash = linkTo('keys', name)));
}

const Back = ({ folder }) => html`<a class="back" href=${linkTo('keys', folder)}><${Icon} of="back" />${folder || 'Keys'}</a>`;

export function Key({ name, onDeleted }) {
  const client = useClient();
  const answer = useLive(pathOf(name));
  const [edited, setEdited] = useState();
  const [failure, setFailure] = useFailure(`key ${name}`);
  const [mayWrite] = useAllowed(['key', 'write', name]);
  // If another client deletes the key, the editor stays open. Index 0 makes a save create the key again.
  const entry = answer.data?.[0] ?? (edited && { ModifyIndex: 0, Flags: edited.Flags });
  const value = useMemo(() => entry && readValue(entry.Value), [entry]);
  const folder = folderOf(name);
  if (!entry) {
    return html`<section class="value">
      <${Back} folder=${folder} />
      <${Instead} answer=${answer}><div class="empty"><h1>${name}</h1><p>This key does not exist.</p></div><//>
    </section>`;
  }
  const { bytes, text } = value;
  const discard = async () => {
    const ifStillHere = whileOnThisView();
    await remove(client, entry);
    onDeleted(entry);
    ifStillHere(() => (location.hash = linkTo('keys', folder)));
  };
  const replace = async event => {
    const [file] = event.target.files;
    if (file) await write(client, name, file, entry).then(() => setFailure(), setFailure);
  };
  return html`<section class="value" aria-label=${`Value of ${name}`}>
    <${Back} folder=${folder} />
    <header>
      <h1>${name.slice(folder.length)}</h1>
      <span class="soft">in ${client.datacenter}</span>
      <${Copy} text=${name} label="Copy name" />
      ${!edited && html`<span class="actions">
        ${mayWrite && html`<${Work} class="danger" label="Delete" busy="Deleting" done=${discard} onFailure=${setFailure} />`}
        ${text === undefined && html`<${Download} name=${name.slice(folder.length)} bytes=${bytes} />`}
        ${mayWrite && text === undefined && html`<label class="button">Replace with a file<input class="unseen" type="file" onChange=${replace} /></label>`}
        ${mayWrite && text !== undefined && html`<button type="button" class="main" onClick=${() => setEdited(entry)}>Edit</button>`}
      </span>`}
    </header>
    ${entry.Session && html`<${Lock} key=${entry.Session} id=${entry.Session} />`}
    <${Refused} what="Nothing was changed" failure=${failure} />
    ${edited
      ? html`<${Editor} name=${name} first=${edited} newest=${entry} onDone=${() => setEdited()} />`
      : html`<${Text} text=${text ?? dumpOf(bytes)} />
          <footer>
            ${text === undefined ? 'Binary' : kindOf(text).name}, ${sizeOf(bytes.length)}${text?.endsWith('\n') && ', ends with a line break'}
            <span>index ${entry.ModifyIndex}</span>
          </footer>`}
  </section>`;
}

/** The link lives as long as it is shown: the browser keeps the bytes for it. */
function Download({ name, bytes }) {
  const address = useMemo(() => URL.createObjectURL(new Blob([bytes])), [bytes]);
  useEffect(() => () => URL.revokeObjectURL(address), [address]);
  return html`<a class="button" download=${name} href=${address}>Download</a>`;
}

function Text({ text }) {
  const [whole, setWhole] = useState(false);
  return html`<pre tabindex="0">${(whole ? text : text.slice(0, LONG)) || html`<i>empty</i>`}</pre>
    ${text.length > LONG && !whole && html`<button type="button" onClick=${() => setWhole(true)}>Show the full value</button>`}`;
}

/** A text once it rests: what takes a while to work out waits until nobody types. */
function useRested(text) {
  const [rested, setRested] = useState(text);
  useEffect(() => {
    const timer = setTimeout(() => setRested(text), text.length > LONG ? 400 : 0);
    return () => clearTimeout(timer);
  }, [text]);
  return rested;
}

/** Edits a copy of `first`; `newest` is what the agent has now. */
function Editor({ name, first, newest, onDone }) {
  const client = useClient();
  const [base, setBase] = useState(first);
  const before = useMemo(() => readValue(base.Value), [base]);
  const [text, setText] = useState(before.text);
  const [saving, setSaving] = useState(false);
  const [failure, setFailure] = useFailure(`key ${name}`);
  const field = useRef();
  useEffect(() => field.current.focus(), []);
  const rested = useRested(text);
  const changed = useMemo(() => changedLines(before.text ?? '', rested), [before, rested]);
  const added = changed.filter(({ sign }) => sign === '+').length;
  const { wrong } = useMemo(() => kindOf(rested), [rested]);
  const rows = Math.min(24, Math.max(8, (before.text ?? '').slice(0, LONG).split('\n').length + 1));
  const same = text === before.text;
  useDraft(!same);
  const save = async () => {
    setSaving(true);
    try {
      await write(client, name, writeValue({ ...before, text }), base);
      // The query for a deleted key is waiting for its next retry.
      if (!base.ModifyIndex) retry();
      onDone();
    } catch (error) {
      setFailure(error);
      setSaving(false);
    }
  };
  const onKeyDown = event => {
    if (!(event.ctrlKey || event.metaKey) || event.key !== 's') return;
    event.preventDefault();
    if (!same && !saving) save();
  };
  const take = theirs => {
    if (theirs && !newest.ModifyIndex) return onDone();
    setBase(newest);
    setFailure();
    if (theirs) setText(readValue(newest.Value).text ?? '');
  };
  return html`
    ${newest.ModifyIndex !== base.ModifyIndex && html`<div class="note warning" role="alert">
      <p>Another client ${newest.ModifyIndex ? 'changed' : 'deleted'} this key while you were editing it.</p>
      ${newest.ModifyIndex > 0
        && html`<${Difference} changed=${changedLines(before.text ?? '', readValue(newest.Value).text ?? '')} />`}
      <p class="actions">
        <button type="button" onClick=${() => take(true)}>Take theirs</button>
        <button type="button" onClick=${() => take(false)}>Keep mine</button>
      </p>
    </div>`}
    <textarea ref=${field} aria-label="Value" rows=${rows} wrap=${text.length > LONG ? 'off' : 'soft'} spellcheck=${false}
      autocapitalize="off" readonly=${saving} value=${text} onInput=${event => setText(event.target.value)} onKeyDown=${onKeyDown} />
    ${wrong && html`<p class="note warning">Not valid JSON: ${wrong}</p>`}
    <${Refused} what="Not saved" failure=${failure} />
    <${Difference} changed=${changed} />
    <footer class="actions">
      <span>${changed.length > 0 ? `${many(added, 'line')} added, ${changed.length - added} removed` : 'No changes'}</span>
      <button type="button" onClick=${() => mayDiscardDraft() && onDone()}>Cancel</button>
      <button type="button" class="main" disabled=${saving || same} onClick=${save}>${saving ? 'Saving' : 'Save'}</button>
    </footer>`;
}

const Difference = ({ changed }) =>
  changed.length > 0 && html`<ul class="difference" aria-label="Changes">
    ${changed.slice(0, LINES_SHOWN).map(({ sign, line, at }) => html`<li class=${NAMES[sign]}><i>${at}</i>${sign} ${line}</li>`)}
    ${changed.length > LINES_SHOWN && html`<li>and ${changed.length - LINES_SHOWN} more</li>`}
  </ul>`;

const NAMES = { '+': 'added', '-': 'removed' };

export function Create({ folder }) {
  const client = useClient();
  const [name, setName] = useState(folder);
  const [text, setText] = useState('');
  const [failure, setFailure] = useFailure(`key ${name}`);
  useDraft(name !== folder || text !== '');
  const save = async event => {
    event.preventDefault();
    const ifStillHere = whileOnThisView();
    try {
      await write(client, name, writeValue({ text }));
      ifStillHere(() => (releaseDraft(), (location.hash = linkTo('keys', name))));
    } catch (error) {
      setFailure(error);
    }
  };
  return html`<form class="value" onSubmit=${save}>
    <${Back} folder=${folder} />
    <header><h1>New key</h1><span class="soft">in ${client.datacenter}</span></header>
    <label>Name
      <input required value=${name} autocomplete="off" autocapitalize="off" spellcheck=${false} onInput=${event => setName(event.target.value)} />
    </label>
    <label>Value
      <textarea rows="10" spellcheck=${false} autocapitalize="off" value=${text} onInput=${event => setText(event.target.value)} />
    </label>
    <${Refused} what="Not created" failure=${failure} />
    <footer class="actions"><a class="button" href=${linkTo('keys', folder)}>Cancel</a><button class="main">Create</button></footer>
  </form>`;
}

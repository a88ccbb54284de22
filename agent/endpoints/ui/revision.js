// @ts-check
/** What a rollout's revision changes. The content of items can hold secrets, so the page never requests it. */
import { html, useMemo, useState } from './html.js';
import { useAnswer } from './live.js';
import { Instead, many } from './parts.js';
import { changedBlocks } from './revision-diff.js';

const BLOCKS_SHOWN = 10;
const CHANGES_SHOWN = 10;

/** @param {{ from: number, to: number }} props */
export function RevisionChanges({ from, to }) {
  // A revision never changes and can be large, so it is not polled.
  const [attempt, setAttempt] = useState(0);
  const before = useAnswer(`/v1/fleet/revision/${from}`, attempt);
  const after = useAnswer(`/v1/fleet/revision/${to}`, attempt);
  /** @type {{ ID: number, Author: string, Message: string }[] | undefined} */
  const headers = useAnswer('/v1/fleet/revisions?stale', attempt).data;
  const { Author: author, Message: message } = headers?.find(header => header.ID === to) ?? {};
  const blocks = useMemo(
    () => before.data && after.data && changedBlocks(before.data.Assignments, after.data.Assignments),
    [before.data, after.data],
  );
  const error = after.error ?? before.error;
  return html`<section aria-label="Changes" class="changes">
    <h2>Changes${from > 0 && ` since revision ${from}`}</h2>
    ${(message || author) && html`<p>${message} <span class="soft">${author && `by ${author}`}</span></p>`}
    ${blocks ? html`<${Blocks} blocks=${blocks} />` : !error ? html`<${Instead} answer=${{}} />` : html`
      <p class="note warning">The changes could not be loaded. ${error.message}</p>
      ${error.kind !== 'denied' && html`<button type="button" onClick=${() => setAttempt(attempt + 1)}>Retry</button>`}
    `}
  </section>`;
}

/** @param {{ blocks: import('./revision-diff.js').ChangedBlock[] }} props */
function Blocks({ blocks }) {
  const [showsAll, setShowsAll] = useState(false);
  if (blocks.length === 0) return html`<p class="soft">Both revisions assign the same items.</p>`;
  const shown = showsAll
    ? blocks
    : blocks.slice(0, BLOCKS_SHOWN).map(block => ({ ...block, changes: block.changes.slice(0, CHANGES_SHOWN) }));
  const [count, total] = [shown, blocks].map(some => some.reduce((sum, block) => sum + block.changes.length, 0));
  return html`
    ${shown.map(({ title, scope, changes }) => html`<div key=${title} class="panel">
      <h3>${title}</h3>
      <p class="soft">${scope}</p>
      <ul class="difference">
        ${changes.map(({ action, subject }) => html`<li class=${action}>${action} ${subject}</li>`)}
      </ul>
    </div>`)}
    ${count < total && html`<button type="button" onClick=${() => setShowsAll(true)}>
      Show ${many(total - count, 'more change')}
    </button>`}`;
}

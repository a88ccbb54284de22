// @ts-check
/** Loads the Access pages when they are first opened, because most visitors never need them. */
import { html, useEffect, useState } from './html.js';
import { Instead } from './parts.js';

/** @param {{ route: import('./fleet-status.js').Route }} props */
export function Access({ route }) {
  const [pages, setPages] = useState(/** @type {typeof import('./access.js') | 'failed' | null} */ (null));
  useEffect(() => void import('./access.js').then(setPages, () => setPages('failed')), []);
  // Browsers remember a failed import until the page is reloaded.
  if (pages === 'failed') return html`<div class="empty"><h2>This page could not be loaded</h2><p>Reload it to try again.</p></div>`;
  return pages ? html`<${pages.Access} route=${route} />` : html`<${Instead} answer=${{}} />`;
}

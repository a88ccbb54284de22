/** Signing in with a token. The agent keeps it and gives the browser a cookie that scripts cannot read. */
import { ask } from './api.js';
import { html, useState } from './html.js';
import { savePageKey } from './page-key.js';

const PATH = '/v1/internal/ui/login';

export const signOut = () => ask(PATH, { method: 'DELETE' });

export function SignIn({ onDone, onCancel }) {
  const [failure, setFailure] = useState();
  const [busy, setBusy] = useState(false);
  const open = location.protocol === 'http:' && !/^(localhost|127\.|\[::1\])/.test(location.host);
  const send = async event => {
    event.preventDefault();
    setBusy(true);
    try {
      const { data } = await ask(PATH, { method: 'POST', body: { Token: event.target.elements.token.value, Encrypted: location.protocol === 'https:' } });
      await savePageKey(data.PageKey);
      onDone();
    } catch (error) {
      setFailure(error.kind === 'denied' ? 'This token is not valid.' : error.message);
      setBusy(false);
    }
  };
  return html`<main class="login"><form onSubmit=${send}>
    <img src=${new URL('icon-lost.svg', import.meta.url).href} alt="" width="44" height="44" />
    <h1>Sign in to ${location.host}</h1>
    <input class="unseen" name="username" autocomplete="username" value=${location.host} tabindex="-1" aria-hidden="true" readonly />
    <label>Token<input name="token" type="password" required autofocus autocomplete="current-password" aria-describedby="about" /></label>
    ${failure && html`<p class="note failing" role="alert">${failure}</p>`}
    ${open && html`<p class="note warning">This connection is not encrypted: others on this network could read the token.</p>`}
    <button class="main" disabled=${busy}>${busy ? 'Signing in' : 'Sign in'}</button>
    ${onCancel && html`<button type="button" class="bare" onClick=${onCancel}>Continue without signing in</button>`}
    <p id="about">Enter the secret ID of an ACL token. The page does not store it. The session ends after 12 hours.</p>
  </form></main>`;
}

// @ts-check
/** Reports the failure of an action, also if the user has left its page meanwhile. */
import { useClient } from './client.js';
import { html, useLayoutEffect, useRef, useState } from './html.js';

/** @type {(message: string) => void} */
let reportLateFailure;

/**
 * The failure of the calling component's last action, and the function that sets or clears it.
 * @param {string} subject What the action changes, such as "key a/b".
 * @returns {[Error | undefined, (failure?: any) => void]}
 */
export function useFailure(subject) {
  const { datacenter } = useClient();
  const [failure, set] = useState();
  const isShown = useRef(true);
  useLayoutEffect(() => () => (isShown.current = false), []);
  return [failure, error => {
    if (isShown.current) set(error);
    else if (error) reportLateFailure(`The change of ${subject} in ${datacenter} was not confirmed: ${error.message}`);
  }];
}

export function LateFailures() {
  const [messages, set] = useState([]);
  reportLateFailure = message => set((/** @type {string[]} */ earlier) => [...earlier, message]);
  return messages.length > 0 && html`<div class="lost" role="alert">
    <div>${messages.map((/** @type {string} */ message) => html`<p>${message}</p>`)}</div>
    <button type="button" onClick=${() => set([])}>Dismiss</button>
  </div>`;
}

/**
 * Where the page is, as the part of its address after `#`: it survives any proxy and any path the agent serves the pages
 * at, and keys keep their `//` and `..`, which a path would lose.
 *
 *     #/services  #/services/web  #/keys/app/  #/keys/app/config  and  ?find=…&state=…&dc=… behind each
 */
import { mayDiscardDraft } from './draft.js';
import { useEffect, useState } from './html.js';
import { visitor } from './visitor.js';

/** The pages about the agent itself and its fleet, which no other datacenter has. */
const LOCAL_PAGES = ['agent', 'approvals', 'fleet', 'history', 'rollout'];

const parse = () => {
  const [path, search = ''] = location.hash.replace(/^#\/?/, '').split('?');
  const cut = path.indexOf('/');
  const page = cut < 0 ? path : path.slice(0, cut);
  const query = new URLSearchParams(search);
  if (LOCAL_PAGES.includes(page) || query.get('dc') === visitor.Datacenter) query.delete('dc');
  return { page: page || 'services', name: cut < 0 ? '' : decodeURIComponent(path.slice(cut + 1)), query };
};

/** Identifies a view regardless of its search and filters. An editor stays open until this changes. */
export const viewOf = ({ page, name, query }) => JSON.stringify([page, name, query.get('dc'), query.has('new')]);

/** Returns a function that runs the last step of an action, such as a redirect, unless the user has navigated meanwhile. */
export function whileOnThisView() {
  const view = viewOf(parse());
  return step => viewOf(parse()) === view && step();
}

export function useRoute() {
  const [route, set] = useState(parse);
  useEffect(() => {
    let [view, address] = [viewOf(route), location.href];
    const listener = () => {
      // The event cannot be canceled. Replacing the history entry would overwrite the page that Back leads to.
      if (viewOf(parse()) !== view && !mayDiscardDraft()) history.pushState(null, '', address);
      [view, address] = [viewOf(parse()), location.href];
      set(parse());
    };
    addEventListener('hashchange', listener);
    return () => removeEventListener('hashchange', listener);
  }, []);
  return route;
}

/** The link to a page of the same data centre, unless `query` names another; slashes of keys stay readable. */
export function linkTo(page, name = '', query = {}) {
  const parameters = Object.entries({ dc: parse().query.get('dc'), ...query }).filter(([, value]) => value);
  const behind = String(new URLSearchParams(parameters));
  return `#/${page}${name && `/${encodeURIComponent(name).replaceAll('%2F', '/')}`}${behind && `?${behind}`}`;
}

export const linkToNode = node => linkTo('nodes', node);

/** Changes what the page is filtered by, without a step of its own on the way back. */
export function narrow(route, changes) {
  history.replaceState(null, '', linkTo(route.page, route.name, { ...Object.fromEntries(route.query), ...changes }));
  dispatchEvent(new HashChangeEvent('hashchange'));
}

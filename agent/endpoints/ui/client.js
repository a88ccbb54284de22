// @ts-check
/**
 * Binds a page's requests to one datacenter or site. An action keeps the client of the page on which it began, so
 * navigation cannot redirect it.
 */
import { ask } from './api.js';
import { createContext, useContext } from './html.js';
import { visitor } from './visitor.js';

/** The routes that ignore `dc`, because they are about the agent that serves the page, or about its fleet. */
const LOCAL_ROUTES = /^\/v1\/(agent\/|internal\/ui\/login|catalog\/datacenters|sites|site\/|fleet\/|operator\/(invitation|links))/;

export class Client {
  /** @param {string} remote The datacenter or site; empty for the agent's own datacenter. */
  constructor(remote) {
    /** @readonly */
    this.remote = remote;
  }

  get datacenter() {
    return this.remote || visitor.Datacenter;
  }

  /** @param {string} path */
  url(path) {
    if (!this.remote) return path;
    if (LOCAL_ROUTES.test(path)) throw new Error(`${path} is not available for ${this.remote}`);
    return `${path}${path.includes('?') ? '&' : '?'}dc=${encodeURIComponent(this.remote)}`;
  }

  /**
   * @param {string} path
   * @param {Parameters<typeof ask>[1]} [options]
   */
  async ask(path, options) {
    return ask(this.url(path), options);
  }
}

/** The client of the agent that serves the page. */
export const local = new Client('');

export const PageClient = createContext(local);

/** @returns {Client} */
export const useClient = () => useContext(PageClient);

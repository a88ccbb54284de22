// @ts-check
// The URLSearchParams class of the WHATWG URL Standard. A missing value is an error, and not the string "undefined".

const native = /** @type {any} */ (import.meta);

/** @param {string} name @param {unknown} value */
function pair(name, value) {
  if (value === undefined) throw new TypeError(`URLSearchParams: the value of ${name} is undefined`);
  return [`${name}`, `${value}`];
}
/** @type {(name: string, value?: unknown) => (found: string[]) => boolean} */
const matcher = (name, value) => found => found[0] === `${name}` && (value === undefined || found[1] === `${value}`);
/** @param {string[][]} pairs */
const serialize = pairs => pairs.map(pair => pair.map(native.escape).join("=")).join("&");

export default class URLSearchParams {
  // The query is stored only here, so that it always agrees with the URL that it belongs to.
  #url = { search: "" };
  /** @returns {string[][]} */
  get #pairs() { return native.parseQuery(this.#url.search); }
  set #pairs(pairs) { this.#url.search = serialize(pairs); }

  /** @param {any} init */
  constructor(init = "") {
    if (typeof init !== "object") this.#url.search = `${init}`;
    else this.#pairs = [...(init[Symbol.iterator] ? init : Object.entries(init))].map(it => pair(it[0], it[1]));
  }

  /** @param {URL} url */
  static [Symbol.for("linkedTo")](url) {
    const params = new URLSearchParams();
    params.#url = url;
    return params;
  }

  get size() { return this.#pairs.length; }
  /** @param {string} name */
  get(name) { return this.getAll(name)[0] ?? null; }
  /** @param {string} name */
  getAll(name) { return this.#pairs.filter(matcher(name)).map(found => found[1]); }
  /** @param {string} name @param {unknown} [value] */
  has(name, value) { return this.#pairs.some(matcher(name, value)); }
  /** @param {string} name @param {unknown} value */
  append(name, value) { this.#pairs = [...this, pair(name, value)]; }
  /** @param {string} name @param {unknown} [value] */
  delete(name, value) { this.#pairs = this.#pairs.filter(found => !matcher(name, value)(found)); }
  /** @param {string} name @param {unknown} value */
  set(name, value) {
    const first = this.#pairs.findIndex(matcher(name));
    const pairs = this.#pairs.filter(found => !matcher(name)(found));
    pairs.splice(first < 0 ? pairs.length : first, 0, pair(name, value));
    this.#pairs = pairs;
  }
  sort() { this.#pairs = this.#pairs.sort((a, b) => Number(a[0] > b[0]) - Number(a[0] < b[0])); }
  entries() { return this.#pairs.values(); }
  keys() { return this.#pairs.map(found => found[0]).values(); }
  values() { return this.#pairs.map(found => found[1]).values(); }
  /** @param {Function} visit @param {unknown} [self] */
  forEach(visit, self) { this.#pairs.forEach(found => visit.call(self, found[1], found[0], this)); }
  [Symbol.iterator]() { return this.entries(); }
  get [Symbol.toStringTag]() { return "URLSearchParams"; }
  toString() { return serialize(this.#pairs); }
}

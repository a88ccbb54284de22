// @ts-check
// The Headers class of the Fetch Standard: a map whose keys ignore case.

export default class Headers extends Map {
  /** @param {any} init */
  constructor(init = []) {
    super();
    for (const [name, value] of init[Symbol.iterator] ? init : Object.entries(init)) this.append(name, value);
  }

  /** @param {string} name */
  get(name) { return super.get(name.toLowerCase()) ?? null; }
  /** @param {string} name */
  has(name) { return super.has(name.toLowerCase()); }
  /** @param {string} name */
  delete(name) { return super.delete(name.toLowerCase()); }
  /** @param {string} name @param {unknown} value */
  set(name, value) {
    if (value === undefined) throw new TypeError(`Headers: the value of ${name} is undefined`);
    return super.set(name.toLowerCase(), `${value}`);
  }
  /** @param {string} name @param {unknown} value */
  append(name, value) { this.set(name, this.has(name) ? `${this.get(name)}, ${value}` : value); }
}

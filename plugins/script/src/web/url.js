// @ts-check
// The URL class of the WHATWG URL Standard, without international domain names.

const native = /** @type {any} */ (import.meta);

export default class URL {
  #parts;
  /** @type {URLSearchParams | undefined} */
  #params;

  /** @param {string | URL} url @param {string | URL} [base] */
  constructor(url, base) { this.#parts = native.URL(url, base); }

  /** @param {string | URL} url @param {string | URL} [base] */
  static parse(url, base) {
    try { return new URL(url, base); } catch { return null; }
  }
  /** @param {string | URL} url @param {string | URL} [base] */
  static canParse(url, base) { return URL.parse(url, base) !== null; }

  static {
    for (const name of native.partNames) {
      Object.defineProperty(this.prototype, name, {
        get() { return this.#parts[name]; },
        set(value) { this.#parts = native.set(this.#parts.href, name, value); },
      });
    }
  }

  get origin() { return this.#parts.origin; }
  get searchParams() { return (this.#params ??= Reflect.get(URLSearchParams, Symbol.for("linkedTo"))(this)); }
  get [Symbol.toStringTag]() { return "URL"; }
  toString() { return this.#parts.href; }
  toJSON() { return this.#parts.href; }
}

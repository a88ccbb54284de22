// @ts-check
// The TextEncoder class of the Encoding Standard.

const native = /** @type {any} */ (import.meta);

export default class TextEncoder {
  constructor(charset = "utf-8") {
    if (!/^utf-?8$/i.test(charset)) throw new RangeError("TextEncoder(): only utf-8 is supported");
  }

  get encoding() { return "utf-8"; }
  /** @param {string} text */
  encode(text) { return native.encode(text); }
}

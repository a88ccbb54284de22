// @ts-check
// The TextDecoder class of the Encoding Standard. `fatal` is the default, so that garbled text cannot pass a check.

const native = /** @type {any} */ (import.meta);

/** @param {object} [options] */
function rejectOptions(options) {
  for (const name in options) throw new TypeError(`TextDecoder: the option ${name} is not supported: remove it`);
}

export default class TextDecoder {
  constructor(charset = "utf-8", { fatal = true, ...others } = {}) {
    rejectOptions(others);
    this.encoding = native.TextDecoder(charset).toLowerCase();
    this.fatal = fatal;
  }

  /** @param {Uint8Array | ArrayBuffer} data @param {object} [options] */
  decode(data, options) {
    rejectOptions(options);
    return native.decode(data, this.encoding, this.fatal);
  }
}

// @ts-check
// Hashes and HMAC, as Node.js and the Web Cryptography API spell them.

const native = /** @type {any} */ (import.meta);

/** @typedef {string | Uint8Array | ArrayBuffer} Data */

/** @param {string} subject @param {string} supported */
function unsupported(subject, supported) {
  throw new TypeError(`crypto: ${subject} is not supported: use ${supported}`);
}

/** @param {string} algorithm @param {Uint8Array} [key] @param {object} [options] */
function createHasher(algorithm, key, options) {
  if (options !== undefined) unsupported("an options object", "none");
  /** @type {Uint8Array[]} */
  const parts = [];
  return {
    /** @param {Data} data */
    update(data, encoding = "utf8") {
      if (encoding !== "utf8" && encoding !== "utf-8") unsupported("this input encoding", "utf8 or a Uint8Array");
      parts.push(native.update(data));
      return this;
    },
    /** @param {string} [encoding] */
    digest(encoding) {
      const bytes = native.digest(algorithm, parts, key);
      switch (encoding) {
        case undefined: return bytes;
        case "hex": return bytes.toHex();
        case "base64": return bytes.toBase64();
        case "base64url": return bytes.toBase64({ alphabet: "base64url", omitPadding: true });
        default: unsupported("this output encoding", "hex, base64 or base64url");
      }
    },
  };
}

/** @param {any} algorithm */
const nameOf = algorithm => algorithm?.name ?? algorithm;

export default {
  /** @param {string} algorithm @param {object} [options] */
  createHash: (algorithm, options) => createHasher(algorithm, undefined, options),
  /** @param {string} algorithm @param {Data} key @param {object} [options] */
  createHmac: (algorithm, key, options) => createHasher(algorithm, native.createHmac(key), options),
  subtle: {
    /** @param {AlgorithmIdentifier} algorithm @param {Data} data */
    digest: async (algorithm, data) => createHasher(nameOf(algorithm)).update(data).digest().buffer,
    /** @param {string} format @param {Data} key @param {HmacImportParams} algorithm */
    async importKey(format, key, algorithm) {
      if (format !== "raw" || nameOf(algorithm) !== "HMAC") unsupported("this kind of key", "a raw key for HMAC");
      const bytes = native.createHmac(key);
      return { createHasher: () => createHasher(nameOf(algorithm.hash), bytes) };
    },
    /** @param {AlgorithmIdentifier} algorithm @param {{createHasher: Function}} key @param {Data} data */
    async sign(algorithm, key, data) {
      if (nameOf(algorithm) !== "HMAC") unsupported("this kind of signature", "HMAC");
      return key.createHasher().update(data).digest().buffer;
    },
  },
};

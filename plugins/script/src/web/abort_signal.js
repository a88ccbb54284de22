// @ts-check
// The usual spelling of a timeout for fetch(). No script code runs during a request, so nothing else can abort it.

export default { timeout: (/** @type {number} */ milliseconds) => ({ timeout_seconds: milliseconds / 1000 }) };
